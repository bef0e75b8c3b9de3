//! Repeats the setup of machines that earlier releases have set up. Never regenerate the samples.

use std::collections::BTreeMap;

use clap::{Args as _, Command, FromArgMatches as _};
use serde_json::{Map, Value};
use toml::Table;

use crate::args::SetupArgs;
use crate::choices::{Choices, Role};
use crate::facts::Facts;
use crate::layout::{CLIENT_ENV, RECORD, SITE_RECORD};
use crate::plan::{Action, File, Plan};

/// The files of each machine, without its certificates and their keys. The credentials in them protect nothing.
///
/// `m1` to `m3` are a cluster with two buckets and a domain. `m4` is a cluster with the local store.
const RELEASE_0_3: &str = include_str!("golden-0.3.0.json");
/// A hardened cluster. `m1` is in a company's network, `m2` is a non-voter, and `m3` is an ephemeral worker.
const RELEASE_0_4: &str = include_str!("golden-0.4.0.json");
/// Each machine with its sample, its role, and whether it opens the firewall.
const MACHINES: [(&str, &str, Role, bool); 7] = [
    ("m1", RELEASE_0_3, Role::First, false),
    ("m2", RELEASE_0_3, Role::Node, false),
    ("m3", RELEASE_0_3, Role::Worker, false),
    ("m4", RELEASE_0_3, Role::FirstWithoutAgent, false),
    ("m1", RELEASE_0_4, Role::First, true),
    ("m2", RELEASE_0_4, Role::Node, false),
    ("m3", RELEASE_0_4, Role::Worker, false),
];

/// The text of each file, by its path.
type Texts = BTreeMap<String, String>;

fn released(machine: &str, sample: &str) -> Texts {
    serde_json::from_str::<BTreeMap<String, Texts>>(sample).unwrap().remove(machine).unwrap()
}

/// Plans `sandkeeper setup` without flags, on the hardware that the release had.
fn repeat(texts: &Texts) -> (Choices, Plan) {
    let matches = SetupArgs::augment_args(Command::new("setup")).try_get_matches_from(["setup"]).unwrap();
    let args = SetupArgs::from_arg_matches(&matches).unwrap();
    let facts = Facts { cpu_millis: 2000, memory_bytes: 24_105 << 20, has_data: true, ..Facts::default() };
    let files = |path: &str| anyhow::Ok(texts.get(path).cloned());
    let earlier = Choices::earlier(&args, &facts, &files).unwrap();
    let choices = Choices::resolve(&args, &facts, earlier.as_ref()).unwrap();
    let mut plan = Plan::new(&choices, earlier.as_ref(), &facts, &files).unwrap();
    // Setup writes this file outside the plan, once it has an API key.
    plan.files.push(File::new(CLIENT_ENV, "", None, &files).unwrap());
    (choices, plan)
}

fn planned<'a>(plan: &'a Plan, path: &str) -> &'a File {
    plan.files.iter().find(|file| file.path == path).expect(path)
}

#[test]
fn every_choice_and_setting_keeps_its_value() {
    for (machine, sample, role, opens_firewall) in MACHINES {
        let texts = released(machine, sample);
        let (choices, plan) = repeat(&texts);
        assert_eq!(choices.role, role);
        assert_eq!(choices.opens_firewall(), opens_firewall);
        let record = serde_json::to_value(&choices).unwrap();
        for (key, value) in serde_json::from_str::<Map<String, Value>>(&texts[RECORD]).unwrap() {
            assert_eq!(record[&key], value, "{machine}: {key}");
        }
        for path in role.services().iter().map(|service| service.settings) {
            let settings: Table = planned(&plan, path).text.parse().unwrap();
            for (key, value) in texts[path].parse::<Table>().unwrap() {
                assert_eq!(settings.get(&key), Some(&value), "{machine}: {key} in {path}");
            }
        }
    }
}

#[test]
fn a_file_counts_as_edited_only_after_an_edit() {
    for (machine, sample, ..) in MACHINES {
        let texts = released(machine, sample);
        let (_, plan) = repeat(&texts);
        for (path, text) in texts.iter().filter(|(path, _)| ![RECORD, SITE_RECORD].contains(&path.as_str())) {
            assert_ne!(planned(&plan, path).action, Action::KeepEdited, "{machine}: {path}");
            let mut edited = texts.clone();
            edited.insert(path.clone(), format!("{text}# edited\n"));
            assert_eq!(planned(&repeat(&edited).1, path).action, Action::KeepEdited, "{machine}: {path}");
        }
    }
}

#[test]
fn the_stores_credentials_are_kept() {
    let (_, plan) = repeat(&released("m1", RELEASE_0_3));
    for (name, value) in [("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", "a $ecret\"key")] {
        assert!(plan.store_variables.contains(&(name.to_owned(), value.to_owned())), "{name}");
    }
}

#[test]
fn the_company_network_is_kept() {
    let texts = released("m1", RELEASE_0_4);
    let (choices, _) = repeat(&texts);
    let site = serde_json::to_value(&choices.site).unwrap();
    for (key, value) in serde_json::from_str::<Map<String, Value>>(&texts[SITE_RECORD]).unwrap() {
        assert_eq!(site[&key], value, "{key}");
    }
}
