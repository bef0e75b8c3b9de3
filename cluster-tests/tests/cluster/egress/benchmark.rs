//! The cost of the proxy, beside plain NAT.

use cluster_tests::{quantile, resident_bytes};
use test_networks::alone;

use super::rig::{HEADER, Rig, create};

const ROUNDS: usize = 5;
const CONNECTIONS: usize = 100;

/// A title, curl's arguments, the variable that it prints, and the factor for the title's unit.
fn measures() -> [(&'static str, String, &'static str, f64); 4] {
    let new = |scheme| {
        format!("--http1.1 -H 'Connection: close' '{scheme}://api.test/mebibytes/0/[1-{CONNECTIONS}]'")
    };
    [
        ("new HTTP connection, ms", new("http"), "time_total", 1e3),
        ("new HTTPS connection, ms", new("https"), "time_total", 1e3),
        ("HTTP download, MB/s", "http://api.test/mebibytes/512".to_owned(), "speed_download", 1e-6),
        (
            "HTTPS download, MB/s",
            "--http1.1 https://api.test/mebibytes/512".to_owned(),
            "speed_download",
            1e-6,
        ),
    ]
}

#[test]
#[ignore = "a measurement"]
fn measure_the_proxy_beside_plain_nat() {
    alone(async || {
        let rig = Rig::start(&["curl"]).await;
        let names = ["nat", "names", "header"];
        for (name, flags) in
            names.iter().zip(["", "--egress-allow api.test", &format!("--egress-allow api.test {HEADER}")])
        {
            create(&rig, name, flags).await;
            let pid = rig.agents[0].process.as_ref().unwrap().pid();
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().count();
            println!(
                "after creating {name}, the agent has {} KiB and {threads} threads",
                resident_bytes(pid) >> 10
            );
        }
        println!("{:<26}{:>10}{:>10}{:>10}", "median", names[0], names[1], names[2]);
        for (title, arguments, variable, factor) in measures() {
            let mut samples = [const { Vec::new() }; 3];
            // The sandboxes take turns, so that a change in the machine's load affects all.
            for _ in 0..ROUNDS {
                for (name, samples) in names.iter().zip(&mut samples) {
                    let line = format!(
                        "exec {name} -- curl -sSf --fail-early -o /dev/null -w '%{{{variable}}}\n' {arguments}"
                    );
                    samples.extend(
                        rig.cli(&line).await.lines().map(|line| line.parse::<f64>().unwrap() * factor),
                    );
                }
            }
            let [nat, names, header] = samples.map(|mut samples| {
                samples.sort_by(f64::total_cmp);
                quantile(&samples, 0.5)
            });
            println!("{title:<26}{nat:>10.2}{names:>10.2}{header:>10.2}");
        }
    });
}
