// Package cli is the command line of keelson: the table of commands, and all that is made from it.
//
// A command is a value of the type command.Command, in one of the packages whose names end in cmd. table.go lists them. Help,
// completion, suggestions and docs/reference/commands.md come from that list. The commands parse and print. The work is done in other packages.
//
// The tests here run whole commands, as a user does.
package cli
