use super::*;

const RUBY: &str = "[ruby]\nsource_file = 'main.rb'\n";

fn load(text: &str) -> Result<Languages, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    Languages::with_file(file.path())
}

#[test]
fn built_in_languages_have_the_ids_of_judge0() {
    let languages = Languages::builtin();
    let ids: Vec<_> = languages.iter().filter_map(|language| language.judge0_ids.first().copied()).collect();
    assert_eq!(ids, [46, 50, 54, 60, 62, 63, 71, 73]);
}

#[test]
fn only_its_name_selects_pypy() {
    let languages = Languages::builtin();
    let pypy = languages.get("pypy").unwrap();
    assert!(pypy.extensions.is_empty() && pypy.judge0_ids.is_empty());
    assert_eq!(languages.by_extension("py").unwrap().name, "python");
}

#[test]
fn a_file_from_windows_gives_the_same_commands() {
    let text = format!("\u{feff}{}", include_str!("builtin.toml").replace('\n', "\r\n"));
    assert_eq!(load(&text).unwrap(), Languages::builtin());
}

#[test]
fn a_file_takes_over_extensions_and_ids() {
    let languages = load(&format!("{RUBY}run = ['ruby']\nextensions = ['.cc']\njudge0_ids = [52]")).unwrap();
    assert_eq!(languages.by_extension("CC").unwrap().name, "ruby");
    assert_eq!(languages.by_extension("C").unwrap().judge0_ids, [54, 53, 76, 105]);
}

#[test]
fn placeholders_are_replaced_except_in_the_callers_words() {
    let commands = "compile = ['cc', '{options}', 'x']\nrun = ['{memory_mib*0.3}m,{memory_kib}', '${HOME}']";
    let languages = load(&format!("{RUBY}{commands}")).unwrap();
    let (ruby, words) = (languages.get("ruby").unwrap(), ["{memory_mib}".to_owned()]);
    assert_eq!(ruby.compile_command(&words).unwrap(), ["cc", "{memory_mib}", "x"]);
    assert_eq!(ruby.run_command(8 << 20, &words), ["3m,8192", "${HOME}", "{memory_mib}"]);
}

#[test]
fn a_deduction_takes_at_most_half() {
    let languages = load(&format!("{RUBY}run = ['{{memory_mib*5e-1-8}}', '{{memory_mib-60}}']")).unwrap();
    assert_eq!(languages.get("ruby").unwrap().run_command(64 << 20, &[]), ["24", "32"]);
}

#[test]
fn errors_name_their_cause() {
    for (rest, cause) in [
        ("", "missing field `run`"),
        ("rnu = []", "line 3"),
        ("run = []", "[ruby]: run and compile must begin with a program"),
        ("run = ['{memory_gb}']", "invalid placeholder"),
        ("run = ['a']\ncompile = ['cc {options}']", "as a whole word"),
        ("run = ['a']\njudge0_ids = [1, 1]", "already has the id 1"),
        (&"#".repeat(1 << 20), "limit of 1 MiB"),
    ] {
        let error = load(&format!("{RUBY}{rest}")).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn fuzz_language_files() {
    let samples = [
        format!("{RUBY}run = ['ruby', '-m{{memory_mib*0.5}}m{{memory_bytes}}']"),
        format!(
            "{RUBY}run = ['a']\ncompile = ['cc', '{{options}}']\nextensions = ['.rb']\njudge0_ids = [72]"
        ),
    ];
    test_fuzz::fuzz_text!("language files", samples, |text: &str| {
        let Ok(languages) = Languages::parse(text) else { return false };
        for language in languages.iter() {
            assert!(
                language.run_command(u64::MAX, &[]).iter().all(|word| !word.contains("{memory")),
                "{text}"
            );
            let options = ["-O2".to_owned()];
            assert!(language.compile_command(&options).is_none_or(|words| words.contains(&options[0])));
        }
        true
    });
}
