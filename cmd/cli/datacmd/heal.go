package datacmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/damage/heal"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/top"
)

// BackupHeal is "keelson backup heal".
var BackupHeal = &command.Command{
	Name:    "backup heal",
	Summary: "Repair damaged values on running servers from a backup or a snapshot.",
	Examples: [2]string{
		"keelson backup heal --from /mnt/backups --backup-identity-file backup.key",
		"keelson backup heal --from snapshot.db",
	},
	Usage: []string{"--from SOURCE [flags]"},
	Details: `The command asks each server which of its values are damaged, reads those values from the source, and sends them to
the server. A server accepts a value only if it matches the stored checksum, so nothing can be lost. The revision does not change.
The backup's decryption key stays on this machine. If authentication is enabled, the command needs the role root.

A server that can read its own continuous backup repairs damaged values automatically.

The exit code is 1 if damage remains, or if a server has not responded.`,
	NewRunner: func() command.Runner { return new(healCommand) },
}

const withoutValue = "try another backup. To give up on a value, write or delete its key, and compact as keelson status then says"

type healCommand struct {
	source resolve.Source
	client resolve.Client
	from   *source.Source // opened for the first server that has damage
	healTally
}

// healTally counts the values that it prints.
type healTally struct{ healed, damaged int }

func (c *healCommand) Define(f *command.Flags) {
	f.Output("an object for each damaged value")
	c.source.Define(f)
	c.client.Define(f)
}

func (c *healCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	named, err := c.source.Options()
	if err != nil {
		return err
	}
	survey, err := c.client.Survey()
	if err != nil {
		return err
	}
	servers, err := voters(ctx, survey)
	if err != nil {
		return err
	}
	supply := func(server top.Server) ([]heal.Result, error) {
		if server.Error != "" {
			return nil, errors.New(string(server.Error))
		}
		conn, err := survey.Dial(ctx, string(server.Endpoint))
		if err != nil {
			return nil, err
		}
		defer conn.Close()
		return heal.Supply(ctx, conn, func(store string) (_ *source.Source, err error) {
			if c.from == nil {
				named.DefaultStore = cmp.Or(store, named.DefaultStore)
				c.from, err = resolve.FindSource(ctx, p, named)
			}
			return c.from, err
		})
	}
	out := p.Printer()
	var errs []error
	for _, server := range servers {
		results, err := supply(server)
		c.print(&out, string(server.Name), results)
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", human.PrintableName(string(server.Name)), err))
		}
	}
	if c.from != nil {
		defer c.from.Close()
	}
	switch {
	case len(errs) > 0 && c.damaged > 0:
		p.Note("If the backup cannot be read, " + withoutValue + ".")
	case c.damaged > 0:
		return fmt.Errorf("the %s has no value that matches the stored checksum: %s", c.from.Noun, withoutValue)
	case c.healed > 0:
		p.Note("You should still check the disk.")
	case len(errs) == 0:
		p.Note("No server knows of a damaged value.")
	}
	return errors.Join(append(errs, out.Err)...)
}

// voters returns the servers of the store. It leaves out learners, which refuse the calls, and heal from the others.
func voters(ctx context.Context, survey top.Options) ([]top.Server, error) {
	overviews, servers, err := survey.Overviews(ctx)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(servers, func(server top.Server) bool {
		return slices.ContainsFunc(overviews[0].Servers, func(s *usagepb.Server) bool { return s.MemberId == server.ID && s.Learner })
	}), nil
}

func (c *healTally) print(out *display.Printer, server string, results []heal.Result) {
	for _, r := range results {
		verdict := "healed"
		if r.Healed {
			c.healed++
		} else {
			verdict = "still damaged"
			c.damaged++
		}
		out.Print(struct {
			Server    string `json:"server"`
			Key       string `json:"key"`
			KeyBase64 []byte `json:"key_base64,omitempty"`
			Revision  int64  `json:"revision"`
			Healed    bool   `json:"healed"`
		}{server, r.Key, human.BinaryKey([]byte(r.Key)), r.Revision, r.Healed}, fmt.Sprintf("%s: %s, on %s", verdict, r.Value, human.PrintableName(server)))
	}
}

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
			from, err = resolve.FindSource(ctx, p, named)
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
