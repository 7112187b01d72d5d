package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/server/config"
)

const commands = `Keelson is an etcd v3 server that keeps its data in SQL.

Commands:

  keelson [flags]    run a server, with etcd's flags
  keelson kine       run a server, with kine's flags and on kine's data
  keelson host       serve many stores on one port
  keelson get        read keys
  keelson put        set a key
  keelson del        delete keys
  keelson watch      print changes as they happen
  keelson top        show what fills the store, and who writes to it
  keelson size       show which keys take up the space
  keelson quota      limit the size and the write rate of a prefix
  keelson member     list and change the members of a cluster
  keelson store      create and manage the stores of a host
  keelson snapshot   save, examine and restore snapshots
  keelson backup     make, list and verify backups, or accept a loss
  keelson restore    make a store from a continuous backup
  keelson at         serve a past moment of a backup as an etcd endpoint
  keelson history    show what changed, and when
  keelson rewind     bring back what was there earlier
  keelson migrate    copy a store between etcd, Keelson and kine
  keelson check      examine the store of a stopped server, or a database
  keelson datastore  go on after Postgres has lost writes
  keelson downgrade  convert a stopped store back for an older version
  keelson repair     mend the damaged files of a stopped server
  keelson completion print a script for bash, zsh or fish
  keelson version    print the versions
  keelson help       print this help, or that of a command

'keelson COMMAND --help' describes a command.

`

// help prints the general help, or the help of the named command.
func (p *program) help(ctx context.Context, args []string) error {
	name, command := p.command(args)
	switch {
	case name != "" && name != "version" && name != "help":
		return command(ctx, []string{"--help"})
	case name == "" && len(args) > 0 && !strings.HasPrefix(args[0], "-"):
		return usageError("there is no command %q", strings.Join(args, " "))
	}
	if _, err := fmt.Fprint(p.stdout, commands); err != nil {
		return err
	}
	return config.Help(p.stdout)
}
