#!/bin/sh
# Each script of the packages begins with these lines. dpkg passes a word as $1, and rpm the number of versions that will be installed.
set -e

settings=/etc/keelson/keelson.env
own_unit=/etc/systemd/system/keelson.service

systemd_runs() { [ -d /run/systemd/system ]; }

# installed_by_hand reports whether keelson.service runs a program that is not the package's. The scripts leave such a service alone.
# The last ExecStart counts, which may be that of a drop-in.
installed_by_hand() { grep -hs '^ExecStart=.' $own_unit $own_unit.d/*.conf | tail -n 1 | grep -qvE '^ExecStart=/usr/bin/keelson( |$)'; }

