package pastcmd

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/flaggroup"
	"github.com/keelson-io/keelson/internal/cli/resolve"
	"github.com/keelson-io/keelson/internal/damage/heal"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// StoreHeal is "keelson store heal".
var StoreHeal = &command.Command{
	Name:    "store heal",
	Summary: "Repair a store's damaged values from a backup or a snapshot.",
	Examples: [2]string{
		"keelson store heal red --from /mnt/backups/red_ugkqad6hch --backup-identity-file backup.key",
		"keelson store heal red --from snapshot.db",
	},
	Usage: []string{"NAME --from SOURCE [flags]"},
	Details: `The command does what 'keelson backup heal' does, but you need no certificate or password for the store. The store
must be active (not suspended or deleted), and keeps serving during the repair. 'keelson status' prints this command with the
store's own backup filled in. The exit code is 1 if damage remains.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeHealCommand) },
}

type storeHealCommand struct {
	healTally
	source resolve.Source
	host   resolve.Host
}

func (c *storeHealCommand) Define(f *command.Flags) {
	f.Output("an object for each damaged value")
	c.source.Define(f)
	c.host.CommandTimeout = time.Hour
	c.host.Define(f)
}

func (c *storeHealCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	named, err := c.source.Options()
	if err != nil {
		return err
	}
	var from *source.Source
	out := p.Printer()
	err = c.host.Call(ctx, func(ctx context.Context, _ adminpb.StoresClient) error {
		ctx = metadata.AppendToOutgoingContext(ctx, adminpb.StoreKey, args[0])
		results, err := heal.Supply(ctx, c.host.Conn, func(store string) (_ *source.Source, err error) {
			named.DefaultStore = cmp.Or(store, named.DefaultStore)
			from, err = flaggroup.FindSource(ctx, p, named)
			return from, err
		})
		c.print(&out, c.host.HostMachine, results)
		return err
	})
	if from != nil {
		defer from.Close()
	}
	switch {
	case err != nil:
		return err
	case c.damaged > 0:
		return fmt.Errorf("the %s has no value that matches the stored checksum: try another backup, or ask the store's customer to write or delete that key", from.Noun)
	case c.healed > 0:
		p.Note("You should still check the disk.")
	default:
		p.Note("The store knows of no damaged value.")
	}
	return out.Err
}
