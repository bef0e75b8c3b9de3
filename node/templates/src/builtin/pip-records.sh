#!/bin/sh
# Lets pip upgrade the Python libraries that apt has installed. apt runs this after each change.
#
# Debian omits their RECORD files, and pip fails if it cannot read which files to uninstall. With an empty RECORD, pip
# leaves apt's files alone and installs the new version in /usr/local, which comes first in Python's path.
for directory in /usr/lib/python3/dist-packages/*.dist-info; do
  if [ -e "$directory/METADATA" ]; then
    [ -e "$directory/RECORD" ] || touch "$directory/RECORD"
  elif [ -d "$directory" ]; then
    # The RECORD has kept dpkg from removing the directory of an old version.
    find "$directory" -empty -delete
  fi
done
