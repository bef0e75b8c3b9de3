#!/bin/sh
# image.sh AUTHORITY TOOL...: fills ./root with busybox and the host's own tools, which trust only AUTHORITY.
# This takes seconds, and gives a much smaller image than debootstrap.
set -eu
umask 022

# Copies programs and shared objects to their own paths, with the libraries that they need.
programs() {
    { printf '%s\n' "$@"; ldd "$@" | grep -o '[[:space:]]/[^ ]*' | tr -d '\t '; } | sort -u | xargs cp -L --parents -t root
}

mkdir -p root/bin root/root root/tmp root/etc/ssl/certs root/usr/bin root/usr/lib/ssl
chmod 1777 root/tmp
cp /bin/busybox root/bin
/bin/busybox --list | grep -vx busybox | xargs -I{} ln -s busybox root/bin/{}
echo root:x:0:0:root:/root:/bin/sh >root/etc/passwd
echo root:x:0: >root/etc/group
cp "$1" root/etc/ssl/certs/ca-certificates.crt
ln -s /etc/ssl/certs/ca-certificates.crt root/usr/lib/ssl/cert.pem
shift

library=/usr/lib/$(basename "$(readlink -f /usr/bin/python3)")
for tool; do
    case $tool in
    curl) programs /usr/bin/curl ;;
    wget) programs /usr/bin/wget ;;
    apt)
        programs /usr/lib/apt/apt-helper /usr/lib/apt/methods/https
        cp --parents -t root /usr/share/dpkg/*table
        mkdir -p root/etc/apt/apt.conf.d
        echo 'APT::System "Debian dpkg interface"; APT::Sandbox::User root;' >root/etc/apt/apt.conf
        ;;
    sudo)
        programs /usr/bin/sudo /usr/libexec/sudo/sudoers.so /lib/*/security/pam_permit.so
        mkdir root/etc/pam.d root/etc/sudoers.d
        printf '%s required pam_permit.so\n' auth account session >root/etc/pam.d/sudo
        printf 'Defaults env_reset, !fqdn\nroot ALL=(ALL) ALL\n@includedir /etc/sudoers.d\n' >root/etc/sudoers
        ;;
    git) programs /usr/bin/git /usr/lib/git-core/git-remote-https && ln -s /usr/bin/git root/usr/lib/git-core/git ;;
    node) node=$(readlink -f "$(command -v node)") && programs "$node" && ln -s "$node" root/bin/node ;;
    python)
        programs /usr/bin/python3 "$library"/lib-dynload/*.so
        tar -c -C / --exclude='config-*' --exclude='*.opt-?.pyc' --exclude='sitecustomize.*' --exclude=EXTERNALLY-MANAGED \
            --exclude=test --exclude=lib2to3 --exclude=pydoc_data --exclude=unittest "${library#/}" | tar -x -C root
        cp "$(dirname "$0")/probe.py" root
        ;;
    pip)
        packages=root/usr/lib/python3/dist-packages
        /usr/bin/python3 -m zipfile -e /usr/share/python-wheels/pip-*.whl $packages
        /usr/bin/python3 -m compileall -q --invalidation-mode unchecked-hash $packages
        printf '#!/bin/sh\nexec python3 -m pip "$@"\n' >root/bin/pip
        chmod +x root/bin/pip
        ;;
    *) echo "unknown tool: $tool" >&2 && exit 1 ;;
    esac
done
