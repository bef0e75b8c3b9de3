# Writes a flat apt repository with a package for each argument, and a package index with one wheel.
umask 022
mkdir -p apt simple/greeting wheel/greeting-1.0.dist-info
for name; do
    mkdir -p $name/DEBIAN $name/usr/bin
    printf '#!/bin/sh\necho %s from apt\n' $name >$name/usr/bin/$name
    chmod +x $name/usr/bin/$name
    printf 'Package: %s\nVersion: 1\nArchitecture: all\nMaintainer: test\nDescription: test\n' $name >$name/DEBIAN/control
    dpkg-deb --build $name apt/$name.deb >/dev/null
    cat $name/DEBIAN/control
    printf 'Filename: %s\nSize: %s\nSHA256: %s\n\n' $name.deb $(stat -c%s apt/$name.deb) $(sha256sum <apt/$name.deb | cut -c-64)
done >apt/Packages
cd wheel
echo 'print("greeting from pip")' >greeting.py
printf 'Metadata-Version: 2.1\nName: greeting\nVersion: 1.0\n' >greeting-1.0.dist-info/METADATA
printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' >greeting-1.0.dist-info/WHEEL
: >greeting-1.0.dist-info/RECORD
wheel=greeting-1.0-py3-none-any.whl
python3 -m zipfile -c ../simple/greeting/$wheel *
echo "<!DOCTYPE html><a href=\"$wheel\">$wheel</a>" >../simple/greeting/index.html
