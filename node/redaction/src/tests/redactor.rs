//! What each kind of text loses.

use crate::{Redactor, TextKind};

/// Each case has its secrets between `<<` and `>>`.
fn check(redactor: &Redactor, kind: TextKind, cases: &[&str]) {
    for case in cases {
        let parts: Vec<_> = case.split("<<").flat_map(|part| part.split(">>")).collect();
        let expected = parts.iter().step_by(2).copied().collect::<Vec<_>>().join("[redacted]");
        assert_eq!(redactor.redact(&parts.concat(), kind), expected);
    }
}

#[test]
fn a_script_loses_the_values_of_variables() {
    let cases = [
        "A=<<b>> B_2=<<'c d'>> make -j2 CC=<<clang>>; export lower=<<\"e \\\" f\">>&& ls",
        "docker run -e name=<<a>> --env=other=<<b>> -e 'KEY=<<c d>>' image",
        "bash -c 'export KEY=<<'\"'\"'a b'\"'\"'>>; ls'",
        "login --password=<<a>> --api-key=<<b>> --user=me",
        "login --password <<'a b'>> --password-file c --password-stdin d --token -v",
        "export a=<<b>> c=<<'d e'>>; env -i f=<<g>> h=<<i>> dd if=j",
        "curl -H 'X-Api-Key: <<a b>>' -H 'Accept: c'",
        "skopeo inspect docker://<<me:a>>@a.test/b@sha256:00 docker://a.test:5000/b@sha256:00",
        "curl -H 'Authorization: <<Bearer abc>>' 'https://a.test/?page=2&token=<<c>>'",
        "git clone https://<<me:a/b>>@a.test/x https://<<ghp_01234567890123456789>>@a.test/y ssh://git@a.test/z",
        "printf %s 'host=a.test\npassword=<<a b&c>>\n' | git credential approve",
        "i=0; dd if=/dev/zero bs=1M; DIR=$(pwd); [[ A == b ]]",
    ];
    check(&Redactor::default(), TextKind::Script, &cases);
}

#[test]
fn output_loses_the_values_of_sensitive_names() {
    let cases = [
        "HOME=/root\nPWD=/\nPGPASSWORD=<<a b>>\nAWS_SECRET_ACCESS_KEY=<<c>>\nTOKENIZERS_PARALLELISM=false\n",
        r#"{"password": "<<a>>", "name": "b"} environ["API_KEY"] = '<<c>>'"#,
        "sorted(rows, key=len); ask(max_tokens=5); if token == 'a': pass",
        r#"{"url":"http://a.test:80","mail":"me@b.test"}"#,
        "db:\n  password: <<a b>>\n> X-Auth-Token: <<c>>\nerror: invalid token: expired",
        "https://a.test?mail=somebody.with.a.long.name@b.test",
    ];
    check(&Redactor::default(), TextKind::Output, &cases);
    check(&Redactor::default(), TextKind::Message, &["use --secret-env KEY=VALUE"]);
}

#[test]
fn settings_lose_values_that_follow_a_blank() {
    let cases = [
        "[default]\nregion = eu\naws_secret_access_key = <<a/b+c>>\n\tpassword\t=<<it's a b>>\nuser = me",
        "echo 'password = <<a b>>' >~/.my.cnf",
        "password = \"<<a>>\" # of the database",
        "password =\nuser = me",
        "token == a; token => b; token != c; key = d; max_tokens = 5",
    ];
    for kind in [TextKind::Output, TextKind::Script] {
        check(&Redactor::default(), kind, &cases);
    }
}

#[test]
fn keys_of_services_are_hidden_but_similar_names_are_not() {
    let mixed = "aB3".repeat(8);
    let hex = "0a".repeat(16);
    let cases: [&str; _] = [
        &format!("ghp_<<{mixed}>>, 'sk-<<proj-{mixed}_{mixed}>>' sk-<<{hex}>> /hf_<<{mixed}>>"),
        &format!("Bearer eyJ<<{mixed}.eyJ{mixed}.{mixed}>> eyJ{mixed}"),
        &format!("task-{mixed} ghp_Short npm_package_dependencies_left_pad hf_hub_download_with_a_long_name"),
        "sk-learn-example-for-beginners",
    ];
    check(&Redactor::default(), TextKind::Output, &cases);
}

#[test]
fn known_values_and_their_long_parts_are_hidden() {
    let mut redactor = Redactor::default();
    redactor.add_secrets(&["hunter2\n", "yes", "0123456789abcdefghijklmnöpqrstuvwxyz"].map(str::to_owned));
    let variables = [("API_KEY", "plain-value"), ("USE_SECRET", "false"), ("LEVEL", "debugging")];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    redactor.add_variables(&std::collections::BTreeMap::from(variables));
    let cases = [
        "a<<hunter2hunter2>>b yes",
        "<<0123456789abcdefgh>>\n<<ijklmnöpqrstuvwxyz>>",
        "<<plain-value>> false debugging",
    ];
    check(&redactor, TextKind::Message, &cases);
    assert!(!format!("{redactor:?}").contains("hunter2"));

    let mut bytes = b"\xff hunter2\nTOKEN=\xfe\n".to_vec();
    redactor.mask(&mut bytes, TextKind::Output);
    assert_eq!(bytes, b"\xff *******\nTOKEN=*\n");
}

#[test]
fn a_part_of_a_whole_secret_confirms_no_guess() {
    let mut redactor = Redactor::default();
    redactor.add_whole_secrets(&["known-prefix-of-16-secret".to_owned()]);
    let cases = ["known-prefix-of-16-s known-prefix-of-16-x <<known-prefix-of-16-secret>>"];
    check(&redactor, TextKind::Output, &cases);
}

#[test]
fn an_argument_loses_its_whole_value() {
    let words = ["env", "a=b c", "i=j", "run", "KEY=d; e", "--token", "f", "if=g", "sh", "-c", "A=h ls"]
        .map(str::to_owned);
    assert_eq!(
        Redactor::default().redact_arguments(&words).join("|"),
        "env|a=[redacted]|i=[redacted]|run|KEY=[redacted]|--token|[redacted]|if=g|sh|-c|A=[redacted] ls"
    );
}

#[test]
fn any_text_can_be_redacted() {
    use rand::seq::IndexedRandom as _;
    let pieces = [
        "KEY",
        "=",
        ":",
        "'",
        "\"",
        "\\",
        "é",
        " ",
        "\n",
        "://",
        "@",
        "skt_",
        "sk-",
        "eyJ",
        "PRIVATE KEY-----",
        "-----BEGIN",
        "-e",
        "env ",
        "--token",
    ];
    let mut random = <rand::rngs::StdRng as rand::SeedableRng>::seed_from_u64(1);
    let mut redactor = Redactor::default();
    redactor.add_secrets(&["é".repeat(9)]);
    for length in (0..20).cycle().take(5_000) {
        let text: String = (0..length).map(|_| *pieces.choose(&mut random).unwrap()).collect();
        let mut masked = text.clone().into_bytes();
        redactor.mask(&mut masked, TextKind::Script);
        assert!(String::from_utf8(masked).is_ok(), "{text:?}");
        redactor.redact_from(&text, length.min(text.len()), TextKind::Output);
        assert_eq!(redactor.redact_arguments(&["-e".to_owned(), text]).len(), 2);
    }
}
