package pastcmd

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/host/catalogbackup"
)

// This file prints the stores in a host's destination for "keelson backup list".

// hostedJSON is a line of "keelson backup list --json". Only a host's store has the field "folder".
type hostedJSON struct {
	Name   string `json:"name"`
	State  string `json:"state"`
	Folder string `json:"folder"`
	From   string `json:"from"`
}

// listHosted returns the stores by name. Of those with one name, the oldest comes first.
func listHosted(ctx context.Context, place backup.Target) (stores []hostedJSON, _ error) {
	histories, err := (&catalogbackup.Backup{Place: place}).List(ctx)
	for _, name := range slices.Sorted(maps.Keys(histories)) {
		for id, present := range histories[name].Stores {
			state := "purged"
			if present {
				state = "present"
			}
			stores = append(stores, hostedJSON{name, state, id, place.String() + id})
		}
	}
	return stores, err
}

func printHosted(p *command.Program, stores []hostedJSON) error {
	if len(stores) == 0 {
		return nil
	}
	if p.WantsJSON() {
		out := p.Printer()
		for _, s := range stores {
			out.Print(s)
		}
		return out.Err
	}
	fmt.Fprintln(p.Stderr, "This is a host's destination. To see what can be restored of a store, give its location as --from.")
	table := display.NewTable(p.Stdout, "STORE", "STATE", "FOLDER", "LOCATION")
	for _, s := range stores {
		fmt.Fprintf(table, "%s\t%s\t%s\t%s\n", s.Name, s.State, s.Folder, printable.Name(s.From))
	}
	return table.Flush()
}
