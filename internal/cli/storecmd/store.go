package storecmd

import (
	"context"
	"fmt"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/resolve"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// Store is "keelson store".
var Store = &command.Command{
	Name:    "store",
	Brief:   "manage a host's stores",
	Summary: "Create and manage the stores of 'keelson host'.",
	Examples: [2]string{
		"keelson store create red --client-ca red-ca.crt",
		"keelson store list",
	},
	Details: `A host is one process that serves many stores, each like a separate etcd cluster. A command that changes a store
returns when all running hosts have applied the change.`,
}

// storeChange is a command that changes a store.
type storeChange struct{ resolve.Host }

func (c *storeChange) Define(f *command.Flags) {
	f.Output(`the field "changed", and the store as 'keelson store show' prints it`)
	c.Destructive = true
	c.Host.Define(f)
}

// apply makes the change, and prints the sentence that describe returns.
func (c *storeChange) apply(ctx context.Context, p *command.Program, change func(context.Context, adminpb.StoresClient) (*adminpb.StoreChangeResponse, error),
	describe func(*adminpb.StoreChangeResponse) string) error {
	return c.Call(ctx, func(ctx context.Context, host adminpb.StoresClient) error {
		resp, err := change(ctx, host)
		if err != nil {
			return err
		}
		return p.Result(map[string]any{"changed": resp.Changed, "store": storeAsJSON(resp.Store)}, describe(resp)+"\n"+conditionLines(resp.Store, c.ConnectionFlags()))
	})
}

// StoreCreate is "keelson store create".
var StoreCreate = &command.Command{
	Name:    "store create",
	Summary: "Create an empty store, and specify which clients may use it.",
	Examples: [2]string{
		"keelson store create red --client-ca red-ca.crt",
		"keelson store create blue --client-name blue-apiserver --quota 400MB",
	},
	Usage: []string{"NAME [--client-name CN]… [--client-ca FILE] [--quota SIZE] [flags]"},
	Details: `NAME has up to 36 lower-case letters, digits and hyphens. A client's certificate determines which store the client
reaches, so give --client-name, --client-ca or both. The host refuses settings that would match the clients of another store, or
the administrators.

If the store already exists with the same settings, the command succeeds.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeCreateCommand) },
}

type storeCreateCommand struct {
	storeChange
	settings storeSettings
	request  adminpb.StoreCreateRequest
}

func (c *storeCreateCommand) Define(f *command.Flags) {
	c.settings.Define(f)
	f.Own("--suspended", "admit no client until 'keelson store resume'. Use it for a store that you are about to restore into", &c.request.Suspended)
	c.storeChange.Define(f)
}

func (c *storeCreateCommand) Run(ctx context.Context, p *command.Program, args []string) (err error) {
	r := &c.request
	r.Name = args[0]
	if !p.Flags.Given("client-name") && !p.Flags.Given("client-ca") {
		return command.UsageError("say who the store's clients are: give --client-name, --client-ca or both")
	}
	if r.Settings, err = c.settings.read(); err != nil {
		return err
	}
	return c.apply(ctx, p, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Create(ctx, r)
	}, func(resp *adminpb.StoreChangeResponse) string {
		if !resp.Changed {
			return fmt.Sprintf("the store %s exists with these settings, and is %s", r.Name, storeState(resp.Store))
		}
		if r.Suspended {
			return fmt.Sprintf("created the store %s, which is suspended\n%s", r.Name, settingsLines(resp.Store))
		}
		return fmt.Sprintf("created the store %s\n%s", r.Name, settingsLines(resp.Store))
	})
}

// StoreSet is "keelson store set".
var StoreSet = &command.Command{
	Name:    "store set",
	Summary: "Change the given settings of a store, and keep the others.",
	Examples: [2]string{
		"keelson store set red --quota 2GB",
		"keelson store set red --unset quota",
	},
	Usage: []string{"NAME [--client-name CN]… [--client-ca FILE] [--quota SIZE] [--unset SETTING]"},
	Details: `If you give --client-name or --server-name, the new names replace all previous names of that flag. The hosts close
the connections of clients that the store no longer admits. To rotate a CA, first set a file that contains both the old and the
new CA. Changing the quota reloads the store, so its clients reconnect.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeSetCommand) },
}

type storeSetCommand struct {
	storeChange
	settings storeSettings
	request  adminpb.StoreSetRequest
}

func (c *storeSetCommand) Define(f *command.Flags) {
	c.settings.Define(f)
	f.Own("--unset SETTING", "remove client-name, client-ca, quota, or server-name with its certificate. May be repeated", c.settings.unset)
	c.storeChange.Define(f)
}

func (c *storeSetCommand) Run(ctx context.Context, p *command.Program, args []string) (err error) {
	r := &c.request
	r.Name = args[0]
	if r.Fields, err = c.settings.fields(p.Flags); err != nil {
		return err
	}
	if r.Settings, err = c.settings.read(); err != nil {
		return err
	}
	return c.apply(ctx, p, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Set(ctx, r)
	}, func(resp *adminpb.StoreChangeResponse) string {
		if !resp.Changed {
			return fmt.Sprintf("the store %s already has these settings", r.Name)
		}
		return fmt.Sprintf("changed the store %s\n%s", r.Name, settingsLines(resp.Store))
	})
}

// StoreSuspend is "keelson store suspend".
var StoreSuspend = &command.Command{
	Name:    "store suspend",
	Summary: "Close a store's connections on all hosts, and refuse new ones.",
	Examples: [2]string{
		"keelson store suspend red",
		"keelson store suspend red --data-dir /var/lib/keelson",
	},
	Usage:     []string{"NAME [flags]"},
	Details:   `The data is kept. 'keelson store resume' ends the suspension.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeSuspendCommand) },
}

type storeSuspendCommand struct{ storeChange }

func (c *storeSuspendCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	name := args[0]
	return c.apply(ctx, p, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Suspend(ctx, &adminpb.StoreRequest{Name: name})
	}, func(resp *adminpb.StoreChangeResponse) string {
		if !resp.Changed {
			return fmt.Sprintf("the store %s is already suspended", name)
		}
		return "suspended the store " + name
	})
}

// StoreResume is "keelson store resume".
var StoreResume = &command.Command{
	Name:    "store resume",
	Summary: "Let a suspended store serve its clients again, or bring a deleted store back within a day.",
	Examples: [2]string{
		"keelson store resume red",
		"keelson store resume red --data-dir /var/lib/keelson",
	},
	Usage:     []string{"NAME [flags]"},
	Details:   `If a restore or a migration into the store is in progress, that operation fails, and the store keeps its old data.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeResumeCommand) },
}

type storeResumeCommand struct{ storeChange }

func (c *storeResumeCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	name := args[0]
	return c.apply(ctx, p, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Resume(ctx, &adminpb.StoreRequest{Name: name})
	}, func(resp *adminpb.StoreChangeResponse) string {
		switch {
		case !resp.Changed:
			return fmt.Sprintf("the store %s is already active", name)
		case resp.Previous.GetReplacing():
			return fmt.Sprintf("resumed the store %s with its old data. The unfinished new data is not used", name)
		}
		return "resumed the store " + name
	})
}

// StoreDelete is "keelson store delete".
var StoreDelete = &command.Command{
	Name:    "store delete",
	Summary: "Close a store's connections on all hosts, and drop its data after a day.",
	Examples: [2]string{
		"keelson store delete red",
		"keelson store delete red --purge --dry-run",
	},
	Usage: []string{"NAME [--purge | --forget] [flags]"},
	Details: `During that day, 'keelson store resume' brings the store back, and no other store can take its name or admit its
clients. Backups are never removed.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeDeleteCommand) },
}

type storeDeleteCommand struct {
	storeChange
	request adminpb.StoreDeleteRequest
	dryRun  bool
}

func (c *storeDeleteCommand) Define(f *command.Flags) {
	f.Own("--purge", "drop the data now, and let other stores take the name and the clients. This cannot be undone", &c.request.Purge)
	f.Own("--forget", "remove a store's damaged entry from the host's catalog, and keep the store's data", &c.request.Forget)
	f.DryRun("say what would be dropped, and when", &c.dryRun)
	c.storeChange.Define(f)
}

func (c *storeDeleteCommand) Run(ctx context.Context, p *command.Program, args []string) (err error) {
	r := &c.request
	r.Name = args[0]
	if c.dryRun {
		return c.preview(ctx, p)
	}
	return c.apply(ctx, p, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Delete(ctx, r)
	}, func(resp *adminpb.StoreChangeResponse) string {
		if resp.Store != nil {
			return fmt.Sprintf("the store %s is deleted. 'keelson store resume %[1]s' brings it back until %s", r.Name, storeTime(resp.Store.KeptUntil))
		}
		if r.Forget {
			return fmt.Sprintf("forgot the store %s. Its data stays in a directory or schema whose name has %[1]s_ and a random suffix", r.Name)
		}
		text := fmt.Sprintf("dropped the store %s and its data", r.Name)
		if flags := resp.Previous.GetBackupFlags(); len(flags) > 0 {
			text += ". Its backups stay: " + remedy.Words(flags).String()
		}
		return text
	})
}
