//! The results, as Markdown.

use std::fmt::Write;

/// What happened during one event.
pub struct EventRow {
    pub name: String,
    pub seconds: f64,
    /// The CPU time of the control nodes.
    pub node_seconds: f64,
    /// The CPU time of the agents.
    pub agent_seconds: f64,
    /// The probe's creates.
    pub median_millis: f64,
    pub max_millis: f64,
    /// The increase of the term.
    pub elections: u64,
    /// The leader's resident memory at the end, and its peak since it started.
    pub leader_mib: u64,
    pub leader_peak_mib: u64,
}

/// The cost of one operation.
pub struct CostRow {
    pub name: &'static str,
    pub millis: f64,
    /// The size of the responses.
    pub bytes: Option<usize>,
}

/// The costs at one size.
pub struct Costs {
    pub sandboxes: u64,
    pub rows: Vec<CostRow>,
}

#[derive(Default)]
pub struct Report {
    events: Vec<EventRow>,
    costs: Vec<Costs>,
    /// The checks that failed without ending the run.
    pub violations: Vec<String>,
    /// How often a healthy agent has become LOST.
    pub wrong_losses: u64,
    /// Sentences that follow the tables.
    pub notes: Vec<String>,
}

impl Report {
    /// Adds a row, and prints it as progress.
    pub fn add_event(&mut self, row: EventRow) {
        eprintln!("{}", row.markdown());
        self.events.push(row);
    }

    /// How long the last event took.
    pub fn last_seconds(&self) -> f64 {
        self.events.last().map_or(0.0, |row| row.seconds)
    }

    /// Adds a violation, and prints it at once.
    pub fn add_violation(&mut self, violation: String) {
        eprintln!("{violation}");
        self.violations.push(violation);
    }

    /// Adds the costs at a size, and prints them as progress.
    pub fn add_costs(&mut self, costs: Costs) {
        for row in &costs.rows {
            eprintln!("| {} | {} |", row.name, row.figures());
        }
        self.costs.push(costs);
    }

    pub fn markdown(&self) -> String {
        let mut text = "| Event | Seconds | Nodes / agents, CPU-seconds | STRONG create, p50 / longest in ms | Elections \
                        | Leader's MiB, end / peak |\n| --- | ---: | ---: | ---: | ---: | ---: |\n"
            .to_owned();
        for row in &self.events {
            let _ = writeln!(text, "{}", row.markdown());
        }
        if let [small, large] = &self.costs[..] {
            let _ =
                writeln!(text, "\n| Median | {} sandboxes | {} | Ratio |", small.sandboxes, large.sandboxes);
            text.push_str("| --- | ---: | ---: | ---: |\n");
            for (small, large) in small.rows.iter().zip(&large.rows) {
                let ratio = large.millis / small.millis;
                let _ = writeln!(
                    text,
                    "| {} | {} | {} | {ratio:.1} |",
                    small.name,
                    small.figures(),
                    large.figures()
                );
            }
        }
        for note in &self.notes {
            let _ = write!(text, "\n{note}");
        }
        text
    }
}

impl EventRow {
    fn markdown(&self) -> String {
        let Self { name, seconds, node_seconds, agent_seconds, median_millis, max_millis, .. } = self;
        let Self { elections, leader_mib, leader_peak_mib, .. } = self;
        format!(
            "| {name} | {seconds:.1} | {node_seconds:.1} / {agent_seconds:.1} | {median_millis:.0} / {max_millis:.0} \
             | {elections} | {leader_mib} / {leader_peak_mib} |"
        )
    }
}

impl CostRow {
    pub fn figures(&self) -> String {
        let size = self.bytes.map_or_default(|bytes| format!(", {} KiB", bytes.div_ceil(1 << 10)));
        format!("{:.1} ms{size}", self.millis)
    }
}
