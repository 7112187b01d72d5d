package setupcmd

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/flaggroup"
	"github.com/keelson-io/keelson/internal/cli/resolve"
	"github.com/keelson-io/keelson/migrate"
)

var (
	restoreFlags = []string{"to", "backup-store", "timeline", "skip-hash-check"}
	migrateFlags = slices.Concat(flaggroup.MigrationFlags, resolve.NetworkFlags, resolve.LoginFlags, resolve.TimingFlags)
)

// dataSource is --from with its flags.
type dataSource struct {
	from string
	// title names the source without a password. restores is set if the source is restored, and not migrated.
	title    string
	restores bool

	// These are for a restore. to is the moment as it was typed.
	to, store, timeline string
	at                  source.Moment
	skipHash            bool

	// These are for a migration. yes also confirms a new CA, and a restore that turns authentication off.
	migration    migrate.Options
	client       resolve.Client
	passwordFile string
	yes          bool
}

func (d *dataSource) define(f *command.Flags) {
	f.Own("--from SOURCE", "start with the data from a backup, a snapshot, a data directory, a running etcd or kine", &d.from)
	f.Own("--yes", "continue even if some of the source's data cannot be copied, if --to turns authentication off, or if a store in Postgres gets a new CA", &d.yes)
	f.Under("Flags for --from", func() {
		f.Own("--to MOMENT", "for a backup: a revision or a time, as for keelson restore; the newest if not given", func(text string) error {
			d.to = text
			return flaggroup.SetMomentOrLatest(f, &d.at)(text)
		})
		f.Own("--backup-store ID", "for a backup: which store to restore, if the backup contains several", &d.store)
		f.Own("--timeline ID", "for a backup: which timeline (unbroken history) to restore. keelson backup list shows them", &d.timeline)
		f.Own("--skip-hash-check", "for a snapshot: do not check its sha256. Needed for files without one, such as member/snap/db", &d.skipHash)
		flaggroup.DefineMigration(f, &d.migration, &d.passwordFile)
		d.client.Bulk = true
		f.ClientOnlyWith = "from"
		d.client.DefineForURLs(f)
	})
}

// complete decides between a restore and a migration. All that can be restored is restored, because that raises the revision.
func (d *dataSource) complete(f *command.Flags) error {
	if !f.Given("from") {
		unusable := slices.DeleteFunc(slices.Concat(restoreFlags, migrateFlags, []string{"yes"}), func(name string) bool {
			return name == "yes" && f.Text("datastore") != ""
		})
		return refuseGiven(f, unusable, "needs --from")
	}
	if d.from == "" {
		return command.UsageError("--from must not be empty")
	}
	from, err := migrate.ParseSource(d.from)
	if err != nil {
		return fmt.Errorf("--from: %w", err)
	}
	d.migration.From = from
	d.migration.From.Where = requireTLS(from.Where, f.Program)
	d.restores = (from.Kind == migrate.Backup || from.Kind == migrate.Snapshot) && from.Where == d.from
	if !from.Database() && !strings.Contains(from.Where, "://") {
		if from.Where, err = filepath.Abs(from.Where); err != nil {
			return err
		}
	}
	d.title = from.String()
	unusable := restoreFlags
	switch {
	case d.restores:
		return refuseGiven(f, migrateFlags, "is not for "+d.title)
	case from.Kind != migrate.KeelsonDir && from.Kind != migrate.EtcdDir:
		unusable = append([]string{"wal-dir"}, unusable...)
	}
	if from.Kind != migrate.Endpoint && !f.Given("user") {
		unusable = append([]string{"password-file"}, unusable...)
	}
	if from.Kind != migrate.Endpoint && !from.Database() {
		unusable = append([]string{"from-password-file"}, unusable...)
	}
	if err := refuseGiven(f, unusable, "is not for "+d.title); err != nil {
		return err
	}
	return d.completeLogin()
}

func refuseGiven(f *command.Flags, names []string, reason string) error {
	if name := f.FirstGiven(names...); name != "" {
		return command.UsageError("--%s %s", name, reason)
	}
	return nil
}

// completeLogin reads the source's password once, because it may come from a pipe or from the terminal.
func (d *dataSource) completeLogin() (err error) {
	o, c := &d.migration, &d.client
	if o.From.Kind != migrate.Endpoint {
		o.From.PasswordFile = d.passwordFile
		return nil
	}
	if c.CommandTimeout < 0 {
		return command.UsageError("--command-timeout must not be negative")
	}
	if d.passwordFile == "" {
		if err := c.ReadPassword(); err != nil {
			return command.AsUsage(err)
		}
	}
	o.Client = c.ForMigration()
	if o.Client.User, err = resolve.WithPassword(c.User, d.passwordFile, c.Password); err != nil {
		return command.UsageError("--user and --from-password-file: %v", err)
	}
	return nil
}

// identity describes the data for a comment in keelson.yaml. A repeated run with another source then has another text, and is refused.
func (d *dataSource) identity() string {
	text := d.title
	for _, choice := range [][2]string{{"backup-store", d.store}, {"timeline", d.timeline}, {"to", d.to}} {
		if choice[1] != "" {
			text += " --" + choice[0] + "=" + choice[1]
		}
	}
	return text
}

// backup returns where --from leads if it is read as a backup.
func (d *dataSource) backup() destination.Destination {
	at, _ := destination.ParseSource(d.from) // complete has checked it
	return at
}
