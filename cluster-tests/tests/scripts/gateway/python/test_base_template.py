"""The built-in template `base`, installed from a mirror of made-up packages."""

from e2b import Sandbox, Template


def test_the_default_template_has_its_user_and_packages():
    with Sandbox.create() as sandbox:
        output = sandbox.commands.run('echo "$(id -un) $PWD"; hello; git').stdout
        assert output.splitlines() == ["user /home/user", "hello from apt", "git from apt"]
        output = sandbox.commands.run("pip -q install greeting && python3 -m greeting").stdout
        assert output == "greeting from pip\n"
        # From the template that the installation has replaced.
        assert sandbox.commands.run("echo $KEPT").stdout == "yes\n"


def test_it_is_the_default_image_and_login_shells_keep_the_path():
    steps = Template().from_base_image().apt_install("extra").set_envs({"PATH": "/code:$PATH"})
    Template.build(steps.make_symlink("/usr/bin/extra", "/code/tool").run_cmd("tool"), "on-base")
    with Sandbox.create("on-base") as sandbox:
        for user in ["user", "root"]:
            assert sandbox.commands.run("tool", user=user).stdout == "extra from apt\n"
