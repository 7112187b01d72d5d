package datacmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/cli/flaggroup"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/move/kine/takeover"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/node/quota"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/sqllog/verify"
)

type downgradeCommand struct {
	opts   config.Options // only the options for the store's location are used
	where  string         // names the database in messages
	quotas []mvcc.Quota   // set by verify
	dryRun bool
}

// Downgrade is "keelson downgrade".
var Downgrade = &command.Command{
	Name:    "downgrade",
	Brief:   "convert for older releases",
	Summary: "Convert a store to the older format without checksums, so that an older Keelson can open it.",
	Examples: [2]string{
		"keelson downgrade --data-dir /var/lib/keelson --dry-run",
		"keelson downgrade --datastore postgres://keelson@db/keelson",
	},
	Usage: []string{"[--data-dir DIR [--wal-dir DIR] | --datastore URL]"},
	Details: `No write is lost, even if the server was killed. Stop the server first. With Postgres, stop all servers that use the
database. In a cluster, stop and convert one member at a time. The older versions have no per-prefix quotas, so the command
removes all of these quotas, and lists them.

The command checks the store first, and refuses a damaged store, because the older version would not notice the damage. You can
interrupt the command, and run it again. If you start this version on the store afterwards, it upgrades the store again.

For the store of keelson kine or of a server that is embedded in a Go program, set --data-dir to the directory state.db.keelson,
or to its parent directory. On Postgres, kine's store is in the schema keelson, or in keelson_SCHEMA if kine's table is not in
public. The command also leaves kine's table as older versions expect it: it is readable, and refuses writes. Those versions do not
keep state.db current, so a copy of that file is then no backup.`,
	NewRunner: func() command.Runner { return new(downgradeCommand) },
}

func (c *downgradeCommand) Define(f *command.Flags) {
	flaggroup.DefineLocation(f, &c.opts, "convert")
	f.DryRun("check the store, list the quotas that would be dropped", &c.dryRun)
	f.Output("an object with the dropped quotas if there are any, and one for the result")
}

func (c *downgradeCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if err := c.locate(p.Flags); err != nil {
		return err
	}
	revision, err := c.verify(ctx, p)
	if err != nil {
		return err
	}
	if err := c.listQuotas(p); err != nil {
		return err
	}
	if c.dryRun {
		return p.Result(map[string]any{"changed": false, "revision": revision},
			fmt.Sprintf("This would convert %s at revision %d, if no server runs on it. No write would be lost. Nothing was changed.", c.where, revision))
	}
	if err := datastore.Downgrade(ctx, c.opts, slog.New(slog.DiscardHandler)); err != nil {
		return err
	}
	if err := c.unsealKine(ctx, p); err != nil {
		return fmt.Errorf("the store is converted, but kine's table is not. Remove the cause, and run the command again: %w", err)
	}
	return p.Result(map[string]any{"changed": true, "revision": revision},
		fmt.Sprintf("the store is ready for the older version, at revision %d. Starting this version on it would upgrade it again.", revision))
}

// unsealKine must run after the conversion, which refuses a store with running servers.
func (c *downgradeCommand) unsealKine(ctx context.Context, p *command.Program) error {
	o := c.opts
	if o.Datastore == "" {
		return takeover.UnsealBeside(ctx, o.DataDir, slog.New(slog.NewTextHandler(p.Stderr, nil)))
	}
	return takeover.UnsealInDatabase(ctx, datastore.SchemaOf(&o, datastore.Tuning{}, nil).Driver())
}

// listQuotas must run before the conversion. That can be interrupted after it has dropped the quotas, and a second run finds none.
func (c *downgradeCommand) listQuotas(p *command.Program) error {
	if len(c.quotas) == 0 {
		return nil
	}
	list := fmt.Appendf(nil, "a downgrade drops %s, which the older version cannot enforce. Set again after an upgrade:\n", units.Count(len(c.quotas), "quota"))
	var dropped []*display.LimitsJSON
	for _, q := range c.quotas {
		l := quota.Limits(&q)
		dropped = append(dropped, display.LimitsAsJSON(l))
		list = fmt.Appendf(list, "  %s: %s\n", display.QuotaName(l), display.LimitFlags(l))
	}
	return p.Result(map[string]any{"dropped_quotas": dropped}, string(list))
}

func (c *downgradeCommand) locate(f *command.Flags) (err error) {
	o := &c.opts
	if err := flaggroup.CompleteStoppedLocation(f, o); err != nil {
		return err
	}
	if o.Datastore != "" {
		c.where = "the schema " + o.DatastoreName
		return nil
	}
	o.DataDir, c.where, err = datadir.Locate(o.DataDir)
	return err
}

// verify reads the whole store without changing it, and returns its revision. It fails unless the store is sound.
func (c *downgradeCommand) verify(ctx context.Context, p *command.Program) (revision int64, err error) {
	log, err := datastore.Open(ctx, c.opts, slog.New(slog.DiscardHandler), true)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, log.Close()) }()
	if log.LostRaftLog() {
		return 0, errors.New("the Raft log of this store, which may have newer data, is missing: did the server have a --wal-dir?")
	}
	if log.Reserved() {
		return 0, drivers.ErrReserved
	}
	var first verify.Finding
	sum, err := walkLog(ctx, log, p.Progress(), func(f verify.Finding) { first = cmp.Or(first, f) })
	if err != nil {
		return 0, err
	}
	if sum.Findings > 0 {
		return 0, fmt.Errorf("%s is damaged, and the older version would not notice it. Nothing was changed. keelson check lists the faults, and keelson repair the remedies. The first fault: %s", c.where, first)
	}
	if log.EndUncertain() {
		fmt.Fprintf(p.Stderr, "warning: the end of the Raft log is uncertain: writes after revision %d may be missing here. A crash alone loses no synced write, but a failing disk can.\n", sum.Revision)
	}
	if err := c.warnOfMember(ctx, p, log); err != nil {
		return 0, err
	}
	if dir := pki.Beside(c.opts.DataDir); c.opts.Datastore == "" && dir != "" {
		fmt.Fprintf(p.Stderr, "warning: this server has its certificates in %s. Versions before 0.5 cannot use that directory, so configure the certificates by hand. "+
			"With the package's keelson.env, an older version would serve the data without TLS.\n", dir)
	}
	if _, err := datastore.StandbyEntries(ctx, log); err != nil {
		return 0, err
	}
	if c.quotas, _, err = datastore.Quotas(ctx, log); err != nil {
		return 0, err
	}
	return sum.Revision, warnOfCertificates(ctx, p, log)
}
