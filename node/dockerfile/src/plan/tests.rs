//! Tests of parsing and planning.

use super::*;

fn recipe(dockerfile: &str) -> BuildRecipe {
    BuildRecipe { dockerfile: dockerfile.to_owned(), ..BuildRecipe::default() }
}

fn planned(recipe: &BuildRecipe) -> Result<Plan> {
    let images = |name: &str| {
        let json = match name {
            "base" => r#"{"config": {"Env": ["PATH=/bin", "PORT=80"], "Cmd": ["sh"], "Labels": null}}"#,
            "triggers" => r#"{"config": {"OnBuild": ["ARG A", "RUN make"]}}"#,
            "broken" => r#"{"config": {"OnBuild": ["USER a", "MAKE"]}}"#,
            _ => bail!("no image {name}"),
        };
        Ok(serde_json::from_str(json).unwrap())
    };
    plan(recipe, Some(&images))
}

fn last_run(recipe: &BuildRecipe) -> Run {
    match planned(recipe).unwrap().stages.pop().unwrap().steps.pop().unwrap().action {
        Action::Run(run) => run,
        other => panic!("{other:?}"),
    }
}

#[test]
fn mistakes_are_reported_by_name_and_line() {
    for (instruction, expected) in [
        ("FORM base", "unknown instruction 'FORM'"),
        ("ONBUILD FROM base", "FROM cannot follow ONBUILD"),
        ("RUN --security=insecure true", "RUN --security=insecure is not supported"),
        ("RUN --network=other true", "--network=other is not supported"),
        ("RUN --mount=type=ssh,required true", "no SSH agent"),
        ("RUN []", "needs a command"),
        ("CMD [\"sleep\", 1]", "only strings"),
        ("SHELL bash", "JSON array"),
        ("STOPSIGNAL SIGNONE", "unknown signal"),
        ("WORKDIR", "needs an argument"),
        ("RUN --mount=type=cache,target=/ true", "needs a target"),
        ("RUN --mount=type=cache,target=/a,size=1 true", "\"size\" is not supported"),
        ("RUN cat <<EOF\ntext", "heredoc does not end"),
        ("ADD --parents a b", "ADD --parents is not supported"),
        ("COPY --link=yes a b", "true or false"),
        ("COPY --exclude=[ a b", "invalid pattern"),
        ("COPY --chown a b", "needs a value"),
        ("COPY --chmod=999 a b", "--chmod=999 is invalid"),
        ("COPY --from=first a b", "depends on itself"),
        ("COPY --from=7 a b", "stage 7 does not exist"),
        ("COPY a", "at least two arguments"),
        ("ADD git@example.com:a.git /a", "no SSH agent"),
        ("ADD https://example.com/a.git?tag=a#b /a", "contradicts"),
        ("ADD https://example.com/a.git?depth=1 /a", "not supported"),
        ("ADD https://example.com/a.git#--all /a", "not the name of a branch"),
        ("ADD --checksum=sha256:1 https://example.com/a.git /a", "commit's hash"),
        ("ADD --checksum=md5:1 https://example.com/a /a", "sha256"),
        ("ENV A=b c", "expected NAME=VALUE"),
        ("EXPOSE 70000", "invalid port"),
        ("HEALTHCHECK --interval=soon CMD true", "not a duration"),
        ("FROM base first", "AS NAME"),
        ("FROM $UNSET", "names no image"),
    ] {
        let error =
            check(&recipe(&format!("FROM base \\\n AS first\n\n# note\n{instruction}\n"))).unwrap_err();
        assert!(error.line == 5 && error.to_string().contains(expected), "{instruction}: {error}");
    }
}

#[test]
fn some_mistakes_need_the_agent() {
    let doubling = format!("FROM base\n{}", "ENV PORT=$PORT$PORT\n".repeat(40));
    for (dockerfile, expected) in [
        ("FROM broken", "line 1: the base has an invalid ONBUILD trigger"),
        ("FROM --platform=linux/mips base", "line 1: FROM --platform=linux/mips"),
        ("FROM base\nEXPOSE $PORT/tcp\nEXPOSE $UNSET/tcp", "line 3: EXPOSE"),
        ("FROM base\nRUN --mount=target=. make", "a target other than /"),
        ("FROM base\nRUN --mount=type=bind make", "a target other than /"),
        (&doubling, "expand to more than"),
    ] {
        check(&recipe(dockerfile)).unwrap();
        let error = planned(&recipe(dockerfile)).err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_mount_without_a_target_is_on_the_working_directory() {
    for mount in ["type=bind", "source=lib,rw", "type=bind,target=$UNSET", "type=cache", "type=tmpfs"] {
        let recipe = recipe(&format!("FROM base\nWORKDIR /src\nRUN --mount={mount} make"));
        check(&recipe).unwrap();
        assert_eq!(last_run(&recipe).mounts[0].target.as_deref(), Some("/src"), "{mount}");
    }
    let secret = last_run(&recipe("FROM base\nWORKDIR /src\nRUN --mount=type=secret,id=a,env=A make"));
    assert_eq!(secret.mounts[0].target, None);
}

#[test]
fn only_needed_stages_are_planned() {
    let mut recipe =
        recipe("FROM base AS a\nFROM missing\nFROM A AS b\nFROM scratch\nRUN --mount=from=b,dst=/b x");
    let names = |plan: Plan| plan.stages.into_iter().map(|stage| stage.name).collect::<Vec<_>>();
    assert_eq!(names(planned(&recipe).unwrap()), ["a", "b", "stage-3"]);
    assert_eq!(base_images(&recipe).unwrap(), ["base"]);
    recipe.target = "B".into();
    assert_eq!(names(planned(&recipe).unwrap()), ["a", "b"]);
}

#[test]
fn commands_see_declared_arguments_and_proxies() {
    let mut recipe =
        recipe("ARG A=1 HIDDEN=2\nFROM base AS a\nARG A B=$A$HIDDEN C=x PORT=1\nFROM a\nARG TARGETOS\nRUN x");
    recipe.args.extend(["C", "TYPO", "no_proxy"].map(|name| (name.to_owned(), "given".to_owned())));
    let run = last_run(&recipe);
    assert_eq!(run.env, ["PATH=/bin", "A=1", "B=1", "C=given", "PORT=1", "TARGETOS=linux"]);
    assert_eq!(run.proxies, ["NO_PROXY=given", "no_proxy=given"]);
    assert_eq!(Vec::from_iter(planned(&recipe).unwrap().unused_args), ["TYPO"]);
}

#[test]
fn the_triggers_of_an_image_run_once() {
    let mut recipe = recipe("FROM triggers AS a\nFROM a\nCOPY --from=triggers a b");
    recipe.args.insert("A".into(), "1".into());
    let plan = planned(&recipe).unwrap();
    let steps: Vec<_> =
        plan.stages.iter().flat_map(|stage| &stage.steps).map(|step| (step.line, &*step.text)).collect();
    assert_eq!(
        steps[1..],
        [(1, "ONBUILD ARG A"), (1, "ONBUILD RUN make"), (2, "FROM a"), (3, "COPY --from=triggers a b")]
    );
    assert!(plan.unused_args.is_empty() && plan.metadata.config.on_build.is_empty());
}

#[test]
fn a_copy_has_a_bounded_number_of_excludes() {
    let copy = |count| check(&recipe(&format!("FROM base\nCOPY {}a b", "--exclude=a ".repeat(count))));
    assert!(copy(256).is_ok() && copy(257).is_err());
}

#[test]
fn commands_are_assembled_from_lines_and_heredocs() {
    for (dockerfile, command) in [
        ("\u{feff}from base\r\nrun a \\ \r\n# note\r\n\r\n b\r\n", "a  b"),
        ("# escape=`\nFROM base\nRUN a `\nb\\", "a b\\"),
        ("FROM base\nRUN <<-EOF\n\ta \\\n\t# b\n\tEOF", "a \\\n# b\n"),
        ("FROM base\nRUN cat <<A >a && cat << 'B'\n1\nA\n2\nB\n", "cat <<A >a && cat << 'B'\n1\nA\n2\nB"),
        ("FROM base\nRUN echo $((1 << 2)) ' <<A' <<<b", "echo $((1 << 2)) ' <<A' <<<b"),
    ] {
        assert_eq!(last_run(&recipe(dockerfile)).args, ["/bin/sh", "-c", command]);
    }
}

#[test]
fn the_longest_chain_of_stages_fits_on_the_stack() {
    let stages: Vec<_> =
        (0..MAX_STAGES - 1).map(|n| format!("FROM base\nRUN --mount=from={n},dst=/a x\n")).collect();
    let error = check(&recipe(&format!("FROM base\n{}", stages.concat()))).unwrap_err();
    assert!(error.to_string().contains("in a chain"), "{error}");
}

#[test]
fn a_duration_that_overflows_is_rejected() {
    let text = "FROM base\nHEALTHCHECK --timeout=18446744073709551615s1000ms CMD true";
    assert_eq!(check(&recipe(text)).unwrap_err().line, 2);
}

#[test]
fn fuzz_dockerfiles() {
    let samples = [
        "ARG B=base\nFROM --platform=$BUILDPLATFORM $B AS a\nFROM a\nCOPY --from=0 --chmod=u=rwX,g-w a* /b/\n",
        "# escape=`\nFROM base\nENV A=1 `\n# note\n B=\"$PORT\"\nWORKDIR ../$A\nUSER 1:2\nLABEL a b\n",
        "FROM base\nRUN cat <<A 3<<-'B'\n$x\nA\n\ty\n\tB\nCOPY <<EOF /f\n${PORT}\nEOF\nRUN <<E\n#!/bin/sh\nE\n",
        "FROM base\nRUN --mount=type=cache,dst=/c,mode=700 --mount=type=tmpfs,target=t,size=1m echo $((1 << 2))\n",
        "FROM base\nRUN --network=none --mount=type=secret,id=k,required [\"a\", \"\\u00e9\\n\"]\n",
        "FROM base\nRUN --mount=type=cache,dst=c,sharing=locked,uid=1 --mount=type=ssh --mount=dst=/b,rw true\n",
        "FROM base\nEXPOSE 53/udp 80-82\nVOLUME [\"/v\"]\nHEALTHCHECK --interval=1m30s --retries=3 CMD true\n",
        "FROM triggers AS a\nONBUILD COPY --parents --exclude='*.a' a/./b /\nFROM a\nADD git://a.test/b?tag=c#:d /\n",
        "FROM scratch\nSHELL [\"sh\"]\nADD --link [\"https://a.test/b\", \".\"]\nENTRYPOINT a\nCMD []\nSTOPSIGNAL 9\n",
    ];
    test_fuzz::fuzz_text!("Dockerfiles", samples, |text: &str| {
        let outcome = |text: &str| {
            let plan = planned(&recipe(text)).map_err(|error| error.line)?;
            let steps: Vec<_> =
                plan.stages.iter().flat_map(|stage| &stage.steps).map(|step| &step.action).collect();
            Ok::<_, u32>(serde_json::to_string(&(steps, &plan.metadata)).unwrap())
        };
        let found = outcome(text);
        if !text.contains('\r') {
            assert_eq!(found, outcome(&format!("\u{feff}{}", text.replace('\n', "\r\n"))), "{text:?}");
        }
        check(&recipe(text)).is_ok() && found.is_ok()
    });
}
