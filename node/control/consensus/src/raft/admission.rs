//! Checks the name and addresses that a node claims, before they enter the membership.

use sandkeeper_control_log::raft_types::Member;
use sandkeeper_transport::address::Address;

/// Rejects a claim that clients or peers could not use. Values in the node's `recorded` membership stay valid, because
/// release 0.1.0 accepted any.
pub(super) fn check_claim(claimed: &Member, recorded: Option<&Member>) -> Result<(), String> {
    if claimed.name.trim().is_empty() && recorded.is_none() {
        return Err("its name is empty; give it a --name and a new data directory".to_owned());
    }
    for (flag, address, recorded) in [
        ("--advertise-peer", &claimed.peer_address, recorded.map(|member| &member.peer_address)),
        ("--advertise-api", &claimed.api_address, recorded.map(|member| &member.api_address)),
    ] {
        if recorded != Some(address)
            && let Err(error) = Address::advertised(address)
        {
            return Err(format!("it advertises `{address}`, but {error}; correct its {flag}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, peer: &str, api: &str) -> Member {
        Member { name: name.into(), peer_address: peer.into(), api_address: api.into() }
    }

    #[test]
    fn only_new_values_are_checked() {
        assert_eq!(check_claim(&member("a", "a:1", "[::1]:2"), None), Ok(()));
        assert!(check_claim(&member("", "a:1", "a:2"), None).unwrap_err().contains("--name"));
        assert!(
            check_claim(&member("a", "0.0.0.0:1", "a:2"), None).unwrap_err().contains("--advertise-peer")
        );
        let recorded = member("", "a:1", "0.0.0.0:2");
        assert_eq!(check_claim(&member("", "b:1", "0.0.0.0:2"), Some(&recorded)), Ok(()));
        assert!(check_claim(&member("", "a:1", "::1:2"), Some(&recorded)).unwrap_err().contains("brackets"));
    }
}
