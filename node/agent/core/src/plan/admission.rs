//! Checks whether a sandbox fits, by the agent's own state.

use sandkeeper_agent_base::capacity::Capacity;
use sandkeeper_agent_base::table::Order;

use super::State;

/// Why `order` does not fit, or `None` if it does. An older generation of the same sandbox does not count, because it
/// is removed first.
pub(super) fn obstacle(state: &State, order: &Order) -> Option<String> {
    let spec = &order.spec;
    let used = state.table.used_by_others(&spec.sandbox_id);
    let needs = spec.needs();
    let total = state.capacity;
    let fits = |pick: fn(&Capacity) -> u64| {
        pick(&used).checked_add(pick(&needs)).is_some_and(|sum| sum <= pick(&total))
    };
    if !fits(|c| c.slots) {
        return Some(format!("no free slot: {} of {} in use", used.slots, total.slots));
    }
    if needs.cpu_millis > 0 && !fits(|c| c.cpu_millis) {
        return Some(format!(
            "not enough CPU: {}m requested, {}m of {}m in use",
            needs.cpu_millis, used.cpu_millis, total.cpu_millis
        ));
    }
    if needs.memory_bytes > 0 && !fits(|c| c.memory_bytes) {
        return Some(format!(
            "not enough memory: {} bytes requested, {} of {} in use",
            needs.memory_bytes, used.memory_bytes, total.memory_bytes
        ));
    }
    spec.published().find_map(|(_, port)| {
        let holder = state.table.port_holder(port).filter(|holder| *holder != spec.sandbox_id)?;
        Some(format!("port {port} is in use by {holder}"))
    })
}
