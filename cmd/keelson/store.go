package main

import (
	"context"
	"flag"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/internal/admin/adminpb"
	"github.com/keelson-io/keelson/internal/top"
)

const storeUsage = `Usage:

  keelson store create NAME      make an empty store, and say who its clients are
  keelson store list             show all stores
  keelson store show NAME        show the settings and the use of a store
  keelson store set NAME         change its clients, server certificate or quota
  keelson store suspend NAME     close its connections, and refuse new ones
  keelson store resume NAME      bring a suspended or deleted store back
  keelson store delete NAME      suspend it, and drop its data after a day
  keelson store restore NAME     bring it back to a moment of its backup, or to a snapshot
  keelson store accept NAME      let it go on after its settings or its data have gone back
  keelson store recover          bring back all stores of a lost host from the backup

These commands manage the stores of 'keelson host'. A change returns when all running hosts have carried it out.
Each command has a --help of its own.
`

// store is called when no valid subcommand follows "keelson store".
func (p *program) store(_ context.Context, args []string) error {
	switch name := strings.Join(args[:min(1, len(args))], ""); name {
	case "help", "-h", "-help", "--help":
		fmt.Fprint(p.stdout, storeUsage)
		return nil
	case "":
		fmt.Fprint(p.stdout, storeUsage)
		return errUsage{flag.ErrHelp}
	default:
		return usageError("unknown command 'keelson store %s'", name)
	}
}

// storeChange is a command that changes a store.
type storeChange struct {
	storeClient
	program *program
	flags   *flags
	json    bool
}

func (p *program) storeChange(usage string) *storeChange {
	return &storeChange{program: p, flags: p.flags(usage)}
}

// parse adds the common flags, and returns the store's name.
func (c *storeChange) parse(args []string) (string, error) {
	c.flags.json(`print "changed", and the store as 'keelson store show' does`, &c.json)
	return c.storeClient.parse(c.flags, args)
}

// run makes the change, and prints the sentence that describe returns.
func (c *storeChange) run(ctx context.Context, change func(context.Context, adminpb.StoresClient) (*adminpb.StoreChangeResponse, error),
	describe func(*adminpb.StoreChangeResponse) string) error {
	return c.call(ctx, func(ctx context.Context, host adminpb.StoresClient) error {
		resp, err := change(ctx, host)
		switch {
		case err != nil:
			return err
		case c.json:
			return writeJSON(c.program.stdout, map[string]any{"changed": resp.Changed, "store": storeAsJSON(resp.Store)})
		}
		_, err = fmt.Fprint(c.program.stdout, describe(resp)+"\n"+conditionLines(resp.Store))
		return err
	})
}

const storeCreateUsage = `Usage:

  keelson store create NAME [--client-name CN]… [--client-ca FILE] [--quota SIZE] [flags]

Make an empty store. NAME has up to 36 lower-case letters, digits and hyphens. A client's certificate chooses its store, so give
--client-name, --client-ca or both. The host refuses clients that another store or the administrators have.

The command succeeds again if the store exists with the same settings.

`

func (p *program) storeCreate(ctx context.Context, args []string) (err error) {
	c, r := p.storeChange(storeCreateUsage), new(adminpb.StoreCreateRequest)
	var settings storeSettings
	settings.define(c.flags)
	c.flags.own("--suspended", "admit no client until 'keelson store resume'. Use it for a store that is to get its data from a restore", &r.Suspended)
	if r.Name, err = c.parse(args); err != nil {
		return err
	}
	if !c.flags.given("client-name") && !c.flags.given("client-ca") {
		return usageError("say who the store's clients are: give --client-name, --client-ca or both")
	}
	if r.Settings, err = settings.read(); err != nil {
		return err
	}
	return c.run(ctx, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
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

const storeSetUsage = `Usage:

  keelson store set NAME [--client-name CN]… [--client-ca FILE] [--quota SIZE] [--unset SETTING] [flags]

Change the given settings of a store, and keep the others. The given names replace all former names. The hosts close the
connections that the store no longer admits. To rotate an authority, first set a file with both the old and the new one.
A new quota loads the store again, so its clients reconnect.

`

func (p *program) storeSet(ctx context.Context, args []string) (err error) {
	c, r := p.storeChange(storeSetUsage), new(adminpb.StoreSetRequest)
	var settings storeSettings
	settings.define(c.flags)
	c.flags.own("--unset SETTING", "remove client-name, client-ca, quota, or server-name with its certificate. May be repeated", settings.unset)
	if r.Name, err = c.parse(args); err != nil {
		return err
	}
	if r.Fields, err = settings.fields(c.flags); err != nil {
		return err
	}
	if r.Settings, err = settings.read(); err != nil {
		return err
	}
	return c.run(ctx, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Set(ctx, r)
	}, func(resp *adminpb.StoreChangeResponse) string {
		if !resp.Changed {
			return fmt.Sprintf("the store %s already has these settings", r.Name)
		}
		return fmt.Sprintf("changed the store %s\n%s", r.Name, settingsLines(resp.Store))
	})
}

const storeSuspendUsage = `Usage:

  keelson store suspend NAME [flags]

Close a store's connections on all hosts, and refuse new ones. The data stay. 'keelson store resume' ends the suspension.

`

func (p *program) storeSuspend(ctx context.Context, args []string) error {
	c := p.storeChange(storeSuspendUsage)
	name, err := c.parse(args)
	if err != nil {
		return err
	}
	return c.run(ctx, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Suspend(ctx, &adminpb.StoreRequest{Name: name})
	}, func(resp *adminpb.StoreChangeResponse) string {
		if !resp.Changed {
			return fmt.Sprintf("the store %s is already suspended", name)
		}
		return "suspended the store " + name
	})
}

const storeResumeUsage = `Usage:

  keelson store resume NAME [flags]

Let a suspended store serve its clients again, or bring a deleted store back within a day. If new data are being made for the
store, that fails, and the store keeps its old data.

`

func (p *program) storeResume(ctx context.Context, args []string) error {
	c := p.storeChange(storeResumeUsage)
	name, err := c.parse(args)
	if err != nil {
		return err
	}
	return c.run(ctx, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Resume(ctx, &adminpb.StoreRequest{Name: name})
	}, func(resp *adminpb.StoreChangeResponse) string {
		switch {
		case !resp.Changed:
			return fmt.Sprintf("the store %s is already active", name)
		case resp.Previous.GetReplacing():
			return fmt.Sprintf("resumed the store %s with its old data. The unfinished new data are not used", name)
		}
		return "resumed the store " + name
	})
}

const storeDeleteUsage = `Usage:

  keelson store delete NAME [--purge | --forget] [flags]

Close a store's connections on all hosts, and drop its data after a day. Until then the store keeps its name and its clients,
and 'keelson store resume' brings it back. Backups are never removed.

`

func (p *program) storeDelete(ctx context.Context, args []string) (err error) {
	c, r := p.storeChange(storeDeleteUsage), new(adminpb.StoreDeleteRequest)
	c.flags.own("--purge", "drop the data now, and free the name and the clients. This cannot be undone", &r.Purge)
	c.flags.own("--forget", "remove the entry of a damaged store, and keep its data", &r.Forget)
	if r.Name, err = c.parse(args); err != nil {
		return err
	}
	return c.run(ctx, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Delete(ctx, r)
	}, func(resp *adminpb.StoreChangeResponse) string {
		if resp.Store != nil {
			return fmt.Sprintf("the store %s is deleted. 'keelson store resume %[1]s' brings it back until %s", r.Name, storeTime(resp.Store.KeptUntil))
		}
		if r.Forget {
			return fmt.Sprintf("forgot the store %s. Its data stay in a directory or schema whose name has %[1]s_ and a random suffix", r.Name)
		}
		text := fmt.Sprintf("dropped the store %s and its data", r.Name)
		if flags := resp.Previous.GetBackupFlags(); len(flags) > 0 {
			text += ". Its backups stay: " + top.ShellLine(flags)
		}
		return text
	})
}
