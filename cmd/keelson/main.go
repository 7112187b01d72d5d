// Keelson is an etcd v3 server on SQL. See keelson help.
package main

import (
	"github.com/keelson-io/keelson/cmd/cli"
)

func main() { cli.Main() }
