# The .deb and the .rpm. deploy/tools/package gathers the files, and sets the variables.
name: keelson
arch: ${PACKAGE_ARCH}
version: ${PACKAGE_VERSION}
version_schema: none
release: ${PACKAGE_RELEASE}
section: database
priority: optional
maintainer: ${MAINTAINER}
description: |-
  etcd v3 server that keeps its data in SQL
  Keelson serves the API of etcd for Kubernetes and other clients. The same
  program backs up, restores and repairs a store.
recommends: [ca-certificates] # for a bucket
rpm:
  buildhost: localhost # the machine's name must not change the bytes
overrides:
  deb:
    depends: [passwd | systemd]
  rpm:
    depends: [/bin/sh, /usr/sbin/useradd]
scripts:
  postinstall: postinstall
  preremove: preremove
  postremove: postremove
contents:
  - {src: bin/*, dst: /usr/bin/}
  - {src: keelson.service, dst: /usr/lib/systemd/system/keelson.service}
  - {src: sysusers.conf, dst: /usr/lib/sysusers.d/keelson.conf}
  # Without a preset, systemd enables every unit at the first boot of a machine's image.
  - {src: keelson.preset, dst: /usr/lib/systemd/system-preset/90-keelson.preset}
  # postinstall copies the settings to /etc. If dpkg owned that file, it would ask questions in an upgrade, and a purge would take the
  # file from a unit that was installed by hand.
  - {dst: /usr/share/keelson, type: dir}
  - {src: keelson.env, dst: /usr/share/keelson/keelson.env}
  - {src: doc, dst: /usr/share/doc/keelson, type: tree}
  - {src: man/*.1.gz, dst: /usr/share/man/man1/}
  - {src: man/keelson.bash, dst: /usr/share/bash-completion/completions/keelson}
  - {src: man/keelson.fish, dst: /usr/share/fish/vendor_completions.d/keelson.fish}
  - {src: man/keelson.zsh, dst: /usr/share/zsh/vendor-completions/_keelson, packager: deb}
  - {src: man/keelson.zsh, dst: /usr/share/zsh/site-functions/_keelson, packager: rpm}
