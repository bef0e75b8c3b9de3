"""Template builds. The cluster has a busybox image without bash, and no template `base`."""

import asyncio
import itertools
import json
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from e2b import (
    AsyncSandbox,
    AsyncTemplate,
    BuildException,
    Sandbox,
    Template,
    TemplateBuildStatus,
    wait_for_file,
    wait_for_port,
)

IMAGE = os.environ["SANDKEEPER_TEST_IMAGE"]
RANDOM = "cat /proc/sys/kernel/random/uuid"


def cli(line):
    return subprocess.check_output([os.environ["SANDKEEPER_TEST_BINARY"], *line.split()], text=True).strip()


def api(token=os.environ["E2B_API_KEY"]):
    return httpx.Client(base_url=os.environ["E2B_API_URL"], headers={"X-API-KEY": token}, timeout=60)


def base(context=None):
    return Template(file_context_path=context).from_image(IMAGE)


def noting(text):
    return base().run_cmd(f"echo {text} > note")


def run(template, command="cat note", **options):
    with Sandbox.create(template, **options) as sandbox:
        return sandbox.commands.run(command).stdout.strip()


def every(pages):
    items = []
    while pages.has_next:
        items += pages.next_items()
    return items


def until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def test_steps_have_e2bs_users_and_directories():
    log = []
    where = 'umask 0; echo "$(id -un) $PWD" >> /code/log'
    steps = base().run_cmd(where).run_cmd(where, user="root").set_user("other").run_cmd(where)
    steps = steps.set_workdir("/srv/a").set_workdir("b").run_cmd(where)
    Template.build(base().run_cmd("touch /usr/local/bin/tool"), "plain")
    assert run("plain", 'echo "$(id -un) $PWD $HOME"') == "user /home/user /home/user"
    where_steps = ["user /home/user", "root /root", "other /home/other", "other /srv/a/b"]
    Template.build(steps, "users", skip_cache=True, on_build_logs=log.append)
    assert run("users", "cat /code/log; stat -c %U .").splitlines() == [*where_steps, "other"]
    assert any(entry.message.endswith(f"RUN {where}") for entry in log)
    assert any(entry.level == "warn" and "cannot install" in entry.message for entry in log)
    Template.build(Template().from_template("users").run_cmd(where), "derived")
    assert run("derived", "tail -n 2 /code/log").splitlines() == ["other /srv/a/b"] * 2


def test_text_stays_text(tmp_path):
    text = "a \"b\" 'c' \\ `id` $(id) <<END # ü\r\nRUN false \\"
    name = 'it\'s "$odd" <<END ü'
    (tmp_path / name).write_text("copied")
    steps = base(tmp_path).set_envs({"TEXT": text, "APP": "/srv", "PATH": "$HOME/bin:${PATH}"})
    steps = steps.set_workdir(f"$APP/{name}").copy(name, name)
    Template.build(steps.run_cmd(f"cat > script <<'EOF'\n{text}\nEOF"), "text")
    with Sandbox.create("text") as sandbox:
        assert sandbox.commands.run('printf %s "$TEXT"').stdout == text
        assert sandbox.commands.run("cat script").stdout == text + "\n"
        assert sandbox.commands.run("echo $PATH").stdout.startswith("/home/user/bin:/")
        assert sandbox.files.read(f"/srv/{name}/{name}") == "copied"


def test_copy_takes_patterns_owners_and_modes(tmp_path):
    (tmp_path / "src/deep").mkdir(parents=True)
    for name in ["src/a.py", "src/deep/b.py", "src/c.txt", "app-1.jar"]:
        (tmp_path / name).write_text(name)
        (tmp_path / name).chmod(0o644)
    steps = base(tmp_path).copy("src/**/*.py", "py").copy("app-*.jar", "app.jar", gzip=False)
    steps = steps.copy("src/deep", "~/dir").copy("src/c.txt", "dir/", user="root", mode=0o600)
    Template.build(steps, "copies")
    assert run("copies", "stat -c '%n %U %a' $(find * -type f | sort) && touch py/new").splitlines() == [
        "app.jar user 644",
        "dir/b.py user 644",
        "dir/c.txt root 600",
        "py/a.py user 644",
        "py/deep/b.py user 644",
    ]


def test_the_cache_is_used_until_a_step_is_forced():
    def notes(force=False, **options):
        steps = base().run_cmd(f"{RANDOM} > note")
        steps = (steps.skip_cache() if force else steps).run_cmd(f"{RANDOM} >> note")
        Template.build(steps, "cached", **options)
        return run("cached").split()

    first = notes()
    assert notes() == first
    forced = notes(force=True)
    assert forced[0] == first[0] and forced[1] != first[1]
    assert notes(skip_cache=True)[0] != first[0]


def test_a_sandbox_is_ready_when_it_is_created():
    # mkdir would fail if the trial in the build had left the directory in the image.
    start = "mkdir lock && sleep 1 && echo up > note"
    Template.build(base().set_start_cmd(start, wait_for_file("note")), "exits")
    assert run("exits") == "up"
    server = noting("served").set_start_cmd("sleep 1; httpd -f -p 8000", wait_for_port(8000))
    Template.build(server, "server")
    Template.build(Template().from_template("server"), "inherits")
    with Sandbox.create("inherits") as sandbox:
        assert sandbox.commands.run("wget -qO- http://127.0.0.1:8000/note").stdout == "served\n"
        sandbox.commands.run("killall httpd")
        assert sandbox.commands.run("cat note").stdout == "served\n"


def test_a_dockerfiles_command_is_awaited():
    lines = [f"FROM {IMAGE}", "RUN id -un > /tmp/note", "CMD sleep 2; httpd -f -p 8000 -h /tmp"]
    Template.build(Template().from_dockerfile("\n".join(lines)), "dockerfile")
    assert run("dockerfile", "wget -qO- http://127.0.0.1:8000/note; pwd").split() == ["root", "/home/user"]


def test_a_failed_build_changes_nothing():
    Template.build(noting("old"), "kept")
    with pytest.raises(BuildException, match=r"(?s)step 2.*code 7.*says 42"):
        Template.build(noting("new").run_cmd("echo says $((6 * 7)); exit 7"), "kept")
    assert run("kept") == "old"
    assert Template.get_info("kept").build_status == TemplateBuildStatus.ERROR

    build = Template.build_in_background(base().set_start_cmd("exit 3", "false"), "never")
    until(lambda: Template.get_build_status(build).status == TemplateBuildStatus.ERROR)
    reason = Template.get_build_status(build).reason
    assert reason.step == "finalize" and "the start command failed with exit code 3" in reason.message
    assert not Template.exists("never")
    with pytest.raises(Exception, match="does not exist"):
        Sandbox.create(f"never:{build.build_id}")


def test_tags_are_assigned_listed_and_deleted():
    one = Template.build(noting("one"), "My_App:v1.0", tags=["stable"], cpu_count=1, memory_mb=256)
    assert (one.template_id, one.tags) == ("my_app", ["v1.0", "stable"])
    assert Template.exists("my_app") and not Template.exists("my_app:default")
    two = Template.build(noting("two"), "team/my_app")
    with Sandbox.create("my_app:stable") as sandbox:
        info = sandbox.get_info()
        assert (info.template_id, info.metadata, info.cpu_count, info.memory_mb) == ("my_app", {}, 1, 256)
    assert Template.assign_tags("my_app", ["stable", "new"]).build_id == two.build_id
    assert [run("my_app:v1.0"), run("my_app:stable")] == ["one", "two"]
    Template.remove_tags("my_app", "new")
    tags = {tag.tag: tag.build_id for tag in Template.get_tags("my_app")}
    assert tags == {"v1.0": one.build_id, "stable": two.build_id, "default": two.build_id}
    assert Template.get_info("my_app").default_build.build_id == two.build_id
    builds = every(Template.list_builds("my_app", limit=1))
    assert [build.build_id for build in builds] == [two.build_id, one.build_id]
    assert [build.tags for build in every(Template.list_builds("my_app", tags=["v1.0"]))] == [["v1.0"]]
    assert [found.template_id for found in every(Template.list(limit=2))].count("my_app") == 1
    assert Template.delete("my_app")
    assert not Template.exists("my_app") and not Template.delete("my_app")


def test_a_rebuild_keeps_the_warm_pool_and_the_settings():
    Template.build(noting("old"), "warm_pool:v1")
    stored = Template.get_info("warm_pool").description.split("v1=")[1]
    cli(f"template update {stored} --warm-min 1 --env KEPT=yes")
    Template.build(noting("new"), "warm_pool:v1")

    def pool():
        return api().get(f"/v1/templates/{stored}").json()["pool"]

    until(lambda: pool()["ready"] == 1)
    assert run("warm_pool:v1", "echo $(cat note) $KEPT") == "new yes"
    assert pool()["hits"] == 1
    assert Template.delete("warm_pool")


def test_a_new_template_gets_the_defaults_of_its_namespace():
    def warm_min(name):
        Template.build(noting("default"), name)
        return json.loads(cli(f"template get {name} -o json"))["template"]["warm_min"]

    cli("quota set --template-warm-min 1")
    try:
        # A gateway remembers a namespace's rules briefly.
        names = (f"pooled-{number}" for number in itertools.count())
        pooled = next(name for name in names if warm_min(name) == 1)
        assert run(pooled) == "default"
        cli(f"template update {pooled} --warm-min 0")
        assert warm_min(pooled) == 0
    finally:
        cli("quota set --template-warm-min 0")


def test_a_rebuild_on_a_nesting_template_nests():
    Template.build(noting("engine"), "engine")
    Template.build(noting("plain"), "user")
    cli("template update engine --nesting")
    Template.build(Template().from_template("engine"), "user")
    assert api().get("/v1/templates/user").json()["spec"]["options"]["nesting"]


def test_settings_apply_to_earlier_builds_and_are_never_mixed():
    old = Template.build(noting("old"), "guarded")
    Template.assign_tags("guarded", "dev")
    cli("template update guarded --no-egress --env LATER=yes")
    Template.build(noting("new").set_start_cmd("touch up", wait_for_file("up")), "guarded")
    with pytest.raises(BuildException, match="different settings"):
        Template.build(noting("both"), "guarded", tags=["dev", "default"])
    Template.assign_tags("guarded", ["dev", "copy"])
    assert run(f"guarded:{old.build_id}", "echo $(cat note) $LATER") == "old yes"
    Template.build(noting("both"), "guarded", tags=["copy", "default"])


def test_a_template_of_a_pool_that_cannot_build_is_rebuilt():
    Template.build(noting("old"), "elsewhere")
    cli("template update elsewhere --pool empty")
    Template.build(noting("new"), "elsewhere")
    cli("template update elsewhere --pool default")
    assert run("elsewhere") == "new"


def test_a_template_does_not_hide_a_snapshot():
    Template.build(noting("template"), "source")
    cli("template update source --disk 16MiB")
    with Sandbox.create("source") as sandbox:
        sandbox.commands.run("echo snapshot > note")
        sandbox.create_snapshot("MyEnv")
    with pytest.raises(BuildException, match="name of a snapshot"):
        Template.build(noting("template"), "MyEnv")
    Template.build(noting("template"), "myenv")
    assert [run("MyEnv"), run("myenv")] == ["snapshot", "template"]


async def test_parallel_builds_of_one_name_are_both_usable():
    builds = await asyncio.gather(*(AsyncTemplate.build(noting(text), "raced") for text in "ab"))
    for text, build in zip("ab", builds, strict=True):
        async with await AsyncSandbox.create(f"raced:{build.build_id}", envs={"X": "x"}) as sandbox:
            assert (await sandbox.commands.run("echo $(cat note) $X")).stdout == f"{text} x\n"
    for text, build in zip("ab", builds, strict=True):
        await AsyncTemplate.assign_tags(f"raced:{build.build_id}", "chosen")
        assert run("raced:chosen") == text


def test_a_private_image_needs_its_login():
    image, username, password = os.environ["SANDKEEPER_TEST_PRIVATE_IMAGE"].split()
    with pytest.raises(BuildException, match="step base"):
        Template.build(Template().from_image(image), "private")
    Template.build(Template().from_image(image, username=username, password=password), "private")
    assert run("private", "id -un") == "user"


def test_uploads_and_builds_belong_to_their_namespace():
    other = api(cli("token create other --role user -n other"))
    viewer = api(cli("token create viewer --role viewer -n default"))
    path = "/templates/any/files/abc"
    assert viewer.get(path).status_code == 403
    url = other.get(path).json()["url"]
    for old, new in [("=other", "=default"), ("/abc", "/abd"), ("expires=", "expires=1")]:
        assert httpx.put(url.replace(old, new), content=b"x").status_code == 401
    assert httpx.put(url, content=b"x", timeout=60).status_code == 200
    assert other.get(path).json()["present"] and not api().get(path).json()["present"]

    build = "/templates/any/builds/" + api().post("/v3/templates", json={"name": "any"}).json()["buildID"]
    assert api().get(f"{build}/status").json()["status"] == "waiting"
    assert other.get(f"{build}/status").status_code == 404
    steps = [{"type": "COPY", "args": ["a", "b"], "filesHash": "abc"}]
    assert "not uploaded" in api().post(f"/v2{build}", json={"fromImage": IMAGE, "steps": steps}).text


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: Sandbox.create(), "sandkeeper template install base"),
        (lambda: Template.build(Template().from_template("base"), "a"), "sandkeeper template install base"),
        (lambda: Template.build(base(), "a b"), "a name has"),
        (lambda: Template.build(base().set_user("a\nb"), "a"), r"steps\[0\]: .* not a valid user"),
        (lambda: Template.build(base().run_cmd("id", user="nobody2"), "a"), "step 1.*nobody2"),
        (lambda: Template.build(Template().from_aws_registry(IMAGE, "a", "b", "c"), "a"), "get-login"),
    ],
)
def test_errors_say_what_to_do(call, message):
    with pytest.raises(Exception, match=message):
        call()


def test_a_namespace_holds_many_templates():
    count = int(os.environ.get("SANDKEEPER_TEST_TEMPLATES", "4"))
    forms = ["task-{}", "task__{}", "task_" + "long" * 25 + "{}", "task{}:v1.0"]
    names = [forms[index % len(forms)].format(index) for index in range(count)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda name: Template.build(noting(name), name), names))
        assert list(pool.map(run, names)) == names
    listed = [found.template_id for found in every(Template.list()) if found.template_id.startswith("task")]
    assert listed == sorted(name.split(":")[0] for name in names)
