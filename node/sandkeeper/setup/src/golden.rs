//! Repeats the setup of machines that release 0.3.0 has set up. Never regenerate the sample.

use std::collections::BTreeMap;

use clap::{Args as _, Command, FromArgMatches as _};
use serde_json::{Map, Value};
use toml::Table;

use crate::args::SetupArgs;
use crate::choices::{Choices, Role};
use crate::facts::Facts;
use crate::layout::{CLIENT_ENV, RECORD};
use crate::plan::{Action, File, Plan};

/// The files of each machine, without its certificates and their keys. The credentials in them protect nothing.
const SAMPLE: &str = include_str!("golden-0.3.0.json");
/// `m1` to `m3` are a cluster with two buckets and a domain. `m4` is a cluster with the local store.
const MACHINES: [(&str, Role); 4] =
    [("m1", Role::First), ("m2", Role::Node), ("m3", Role::Worker), ("m4", Role::FirstWithoutAgent)];

/// The text of each file, by its path.
type Texts = BTreeMap<String, String>;

fn released(machine: &str) -> Texts {
    serde_json::from_str::<BTreeMap<String, Texts>>(SAMPLE).unwrap().remove(machine).unwrap()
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
    for (machine, role) in MACHINES {
        let texts = released(machine);
        let (choices, plan) = repeat(&texts);
        assert_eq!(choices.role, role);
        assert!(!choices.opens_firewall());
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
    for (machine, _) in MACHINES {
        let texts = released(machine);
        let (_, plan) = repeat(&texts);
        for (path, text) in texts.iter().filter(|(path, _)| *path != RECORD) {
            assert_ne!(planned(&plan, path).action, Action::KeepEdited, "{machine}: {path}");
            let mut edited = texts.clone();
            edited.insert(path.clone(), format!("{text}# edited\n"));
            assert_eq!(planned(&repeat(&edited).1, path).action, Action::KeepEdited, "{machine}: {path}");
        }
    }
}

#[test]
fn the_stores_credentials_are_kept() {
    let (_, plan) = repeat(&released("m1"));
    for (name, value) in [("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", "a $ecret\"key")] {
        assert!(plan.store_variables.contains(&(name.to_owned(), value.to_owned())), "{name}");
    }
}
