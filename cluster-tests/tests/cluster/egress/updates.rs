//! Rules that change while a sandbox runs, and claims with rules.

use std::time::{SystemTime, UNIX_EPOCH};

use cluster_tests::eventually;
use test_networks::alone;

use super::rig::{HEADER, KEY, NO_NAME, REACHED, REACHED_OTHER, REFUSED, Rig, create, curl, exec, key_sent};
use super::world::{NAME_SERVER, OTHER, SERVER};

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn a_forbidden_download_has_stopped_when_update_returns() {
    alone(async || {
        let rig = Rig::start(&["curl"]).await;
        let names = "--egress-allow api.test --egress-allow forbidden.test";
        let addresses = format!("--egress-allow {SERVER} --egress-allow {NAME_SERVER}");
        let decrypted = format!("{names} {}", HEADER.replace("api", "forbidden"));
        let wide = format!("{addresses} --egress-allow {OTHER}");
        // The last column says whether the allowed download keeps its path. The proxy cannot take over a connection.
        for (name, before, after, continues) in [
            ("names", names, "--egress-allow api.test", true),
            ("decrypted", &decrypted, "--egress-deny forbidden.test", true),
            ("addresses", &wide, &addresses, true),
            ("open-to-addresses", "", &format!("--egress-deny {OTHER}"), true),
            ("open-to-names", "", "--egress-allow api.test", false),
            ("open-to-denied-name", "", "--egress-deny forbidden.test", false),
            ("names-to-addresses", names, &addresses, false),
            ("names-to-nothing", names, "--no-egress", false),
        ] {
            create(&rig, name, before).await;
            let pid = rig.pid(name).await;
            for host in ["api", "forbidden"] {
                start_download(&rig, name, host).await;
            }
            rig.cli(&format!("update {name} {after}")).await;
            let returned = now();
            assert_stopped_by(&rig, name, "forbidden", returned).await;
            if continues {
                eventually("the allowed download continues", || async {
                    let last = last_line(&rig, name, "api").await;
                    if last > returned { Ok(()) } else { Err(format!("{name}: {last}")) }
                })
                .await;
            }
            assert_eq!(rig.pid(name).await, pid, "{name} has restarted");
            rig.cli(&format!("terminate {name}")).await;
        }
    });
}

/// In Unix milliseconds.
pub fn now() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()
}

/// Starts an endless download from `HOST.test`, and waits for its first line.
pub async fn start_download(rig: &Rig, name: &str, host: &str) {
    let script = format!("curl -sN https://{host}.test/endless -o /tmp/{host}; echo $? >/tmp/{host}.code");
    rig.cli(&format!("exec {name} --detach -- {script}")).await;
    rig.wait_file(name, &format!("/tmp/{host}")).await;
}

/// When the server sent the last line of a download.
async fn last_line(rig: &Rig, name: &str, host: &str) -> u128 {
    exec(rig, name, &format!("tail -n 1 /tmp/{host}")).await.trim().parse().unwrap()
}

/// Asserts that a download fails, and has nothing that was sent after `time`.
pub async fn assert_stopped_by(rig: &Rig, name: &str, host: &str, time: u128) {
    assert_ne!(rig.wait_file(name, &format!("/tmp/{host}.code")).await, "0\n", "{name}");
    let last = last_line(rig, name, host).await;
    assert!(last <= time, "{name} received data {} ms late", last - time);
}

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn rules_widen_live_and_apply_to_claims() {
    alone(async || {
        let rig = Rig::start(&["curl"]).await;
        claims(&rig).await;
        rig.world.assert_nothing_forbidden_arrived();

        create(&rig, "box", "--no-egress").await;
        let (pid, other) = (rig.pid("box").await, format!("http://{OTHER}"));
        for (flags, cases) in [
            (&*format!("--egress-allow {OTHER}"), [(&*other, REACHED_OTHER), ("https://api.test", NO_NAME)]),
            ("--egress-allow api.test", [("https://api.test", REACHED), ("https://pypi.test", NO_NAME)]),
            ("--unset-egress allow", [("https://pypi.test", REACHED), (&other, REACHED_OTHER)]),
            ("--egress-deny pypi.test", [("https://pypi.test", NO_NAME), (&other, REACHED_OTHER)]),
            ("--no-egress", [("https://api.test", NO_NAME), (&other, &format!("{REFUSED}|status 403"))]),
            ("--unset-egress all", [("https://pypi.test", REACHED), (&other, REACHED_OTHER)]),
        ] {
            rig.cli(&format!("update box {flags}")).await;
            curl(&rig, "box", &cases).await;
        }
        assert_eq!(rig.pid("box").await, pid);

        rig.try_cli(&format!("update box {HEADER}")).await.failed_saying(&["intercept"]);
        create(&rig, "trusting", "--egress-intercept").await;
        for (flags, key) in [(HEADER, Some(KEY)), ("--unset-egress headers", None), (HEADER, Some(KEY))] {
            rig.cli(&format!("update trusting {flags}")).await;
            assert_eq!(key_sent(&rig, &rig.world, "trusting").await.as_deref(), key);
        }
    });
}

/// The first command of each sandbox must find its rules in force.
async fn claims(rig: &Rig) {
    rig.template("pool", "--egress-intercept").await;
    let (by_name, by_address) = (("https://forbidden.test", NO_NAME), format!("http://{OTHER}"));
    rig.claim("names", "pool", &format!("--egress-allow api.test {HEADER}")).await;
    curl(rig, "names", &[by_name, ("https://api.test", REACHED)]).await;
    assert_eq!(rig.world.last_header("x-key").as_deref(), Some(KEY));
    rig.claim("addresses", "pool", &format!("--egress-allow {SERVER}")).await;
    curl(rig, "addresses", &[(&by_address, REFUSED), (&format!("http://{SERVER}"), REACHED)]).await;
    rig.cli("template delete pool").await;

    rig.template("narrow", "--egress-allow pypi.test").await;
    rig.claim("inherits", "narrow", "").await;
    curl(rig, "inherits", &[by_name, ("https://pypi.test", REACHED)]).await;
    rig.cli("template delete narrow").await;
}
