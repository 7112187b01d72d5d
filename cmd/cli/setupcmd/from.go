package setupcmd

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"filippo.io/age"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/kine/takeover"
	"github.com/keelson-io/keelson/internal/migrate"
	"github.com/keelson-io/keelson/server/config"
)

var (
	restoreFlags = []string{"to", "backup-store", "timeline", "skip-hash-check"}
	migrateFlags = slices.Concat(resolve.MigrationFlags, resolve.NetworkFlags, resolve.LoginFlags, resolve.TimingFlags)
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
			return resolve.SetMomentOrLatest(f, &d.at)(text)
		})
		f.Own("--backup-store ID", "for a backup: which store to restore, if the backup contains several", &d.store)
		f.Own("--timeline ID", "for a backup: which timeline (unbroken history) to restore. keelson backup list shows them", &d.timeline)
		f.Own("--skip-hash-check", "for a snapshot: do not check its sha256. Needed for files without one, such as member/snap/db", &d.skipHash)
		resolve.DefineMigration(f, &d.migration, &d.passwordFile)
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

// The code below brings the data of --from to the new server.

// sourceAccess returns the way to a bucket in --from. It prefers the server's copies of files, because a pipe can be read only once.
func (c *initCommand) sourceAccess() destination.Access {
	a, copies := c.backup.Server.BucketAccess(), c.opts.BucketAccess().S3
	a.Getenv = c.p.Getenv
	a.S3.CAFile = cmp.Or(copies.CAFile, a.S3.CAFile)
	if a.S3.CredentialsFile != "" && c.p.Getenv("AWS_PROFILE") == "" {
		a.S3.CredentialsFile = cmp.Or(copies.CredentialsFile, a.S3.CredentialsFile)
	}
	return a
}

// identityFile prefers the server's copy too.
func (c *initCommand) identityFile() string {
	return cmp.Or(c.opts.BackupIdentityFile, c.backup.Server.BackupIdentityFile)
}

// backupOptions returns the options that read a backup or a snapshot.
func (c *initCommand) backupOptions(name string, access destination.Access) source.Options {
	o := c.backup.Access(name)
	o.Access = access
	o.Access.S3 = access.S3.ForReading()
	o.Access.Getenv = c.p.Getenv
	o.Identities = sync.OnceValues(func() ([]age.Identity, error) { return agekeys.Identities(c.identityFile()) })
	o.Hash = etcdfile.Options{NeedHash: true}
	o.Neighbours = true
	return o
}

// restoreOfSource returns the restore that --from and its flags ask for.
func (c *initCommand) restoreOfSource() (source.Options, restore.Request) {
	d := &c.source
	o := c.backupOptions(d.from, c.sourceAccess())
	o.Store, o.Timeline = d.store, d.timeline
	o.Hash = etcdfile.Options{NeedHash: !d.skipHash, SkipHash: d.skipHash}
	return o, restore.Request{At: d.at, Seen: c.reached}
}

// member returns the settings that say for which server the data is written.
func (c *initCommand) member() config.Options {
	o := config.Default()
	o.Machine = c.p.Machine
	o.Name = c.opts.Name
	o.DatastorePasswordFile = c.opts.DatastorePasswordFile
	if o.Peers = c.opts.Peers; o.Peers != "" {
		o.AdvertisePeerURLs = nil // EnsureDefaults derives them
	}
	o.EnsureDefaults()
	return o
}

func (c *initCommand) target() restore.Target {
	o := c.member()
	o.DataDir, o.WALDir = c.opts.DataDir, c.opts.WALDir
	if c.opts.Datastore != "" {
		o.DataDir = ""
		o.Datastore, o.DatastoreName = c.opts.Datastore, c.opts.DatastoreName
	}
	return restore.Target{Flags: &o, Logger: slog.New(slog.DiscardHandler)}
}

func (c *initCommand) previewRestore(ctx context.Context, o source.Options, r restore.Request) (_ restore.Result, err error) {
	if err := o.Check(r.At); err != nil {
		return restore.Result{}, err
	}
	if r.From, err = resolve.FindSource(ctx, c.p, o); err != nil {
		return restore.Result{}, err
	}
	defer r.From.Close()
	r.Opened = func(s *source.State) { c.p.Note(s.Notes...) }
	r.From.Careful = !c.source.yes
	found, err := restore.Preview(ctx, r)
	c.limits.fit(found.Largest, found.Bytes)
	return found, err
}

func (c *initCommand) restore(ctx context.Context) (err error) {
	o, r := c.restoreOfSource()
	if r.From, err = resolve.FindSource(ctx, c.p, o); err != nil {
		return err
	}
	defer r.From.Close()
	r.Opened = func(s *source.State) { c.p.Note("Restoring " + s.Title + ".") }
	if bar := c.p.Progress(); bar.Terminal() {
		r.Progress = bar.Meter(display.Rows)
		defer bar.Clear()
	}
	_, err = c.target().Restore(ctx, r)
	return err
}

func describeRestore(r restore.Result) string {
	text := fmt.Sprintf("%s at revision %d", human.Count(r.Keys, "key"), r.At.Revision)
	if t := display.TimeOrNull(r.At.Time); t != nil {
		text += t.UTC().Format(" (2006-01-02 15:04:05 UTC)")
	}
	return text
}

// checkSource reads the source in a dry run.
func (c *initCommand) checkSource(ctx context.Context) error {
	if !c.source.restores {
		if err := c.migrate(ctx, c.previewMigration); err != nil {
			return err
		}
		_, err := c.takeOverBackup(ctx)
		return err
	}
	o, request := c.restoreOfSource()
	found, err := c.previewRestore(ctx, o, request)
	if err == nil {
		err = c.target().CheckVacant(ctx)
	}
	if err != nil {
		return err
	}
	c.p.Note(fmt.Sprintf("The data comes from %s: %s.", c.source.title, describeRestore(found)))
	c.reached, err = c.takeOverBackup(ctx)
	return err
}

// migrate calls do with the migration from --from to the new server. The printer writes to standard error, which leaves the standard
// output to the result.
func (c *initCommand) migrate(ctx context.Context, do func(context.Context, display.Printer, migrate.Options) error) error {
	o := c.source.migration
	o.Accept, o.Written = c.source.yes, c.copied
	o.Member = c.member()
	o.To = migrate.Place{Kind: migrate.KeelsonDir, Where: c.opts.DataDir}
	if c.opts.Datastore != "" {
		o.To = migrate.Place{Kind: migrate.Datastore, Where: c.opts.Datastore, Log: c.opts.DatastoreName}
	}
	backup := resolve.BackupAsFile{Program: c.p, Options: c.backupOptions(o.From.Where, c.sourceAccess())}
	backup.Options.TempDir = o.TempDir
	defer backup.Close()
	o.OpenBackup, o.Reached = backup.Open, backup.Reached
	return do(ctx, display.Printer{Stdout: c.p.Stderr, Bar: c.p.Progress()}, o)
}

func (c *initCommand) previewMigration(ctx context.Context, _ display.Printer, o migrate.Options) error {
	var plan migrate.Plan
	o.DryRun = true
	o.Plan = func(p migrate.Plan) { plan = p }
	o.Logger = slog.New(slog.DiscardHandler)
	if _, err := migrate.Run(ctx, o); err != nil {
		return err
	}
	if len(plan.Lost) > 0 && !o.Accept {
		return fmt.Errorf("%w (--yes accepts this): %s", migrate.ErrLoss, strings.Join(plan.Lost, "; "))
	}
	switch {
	case o.From.Kind == migrate.Kine, o.From.Kind == migrate.KeelsonDir && strings.HasSuffix(filepath.Clean(o.From.Where), takeover.Suffix):
		c.limits = limits{requestBytes: takeover.MaxRequestBytes, quota: -1}
	case o.From.Kind == migrate.Endpoint:
		client := o.Client.Options
		client.Endpoints = o.From.Where
		c.askForLimits(ctx, client)
	}
	c.limits.fit(plan.Source.Largest, plan.Source.Bytes)
	if c.dryRun { // the real copy prints its plan
		c.p.Note(fmt.Sprintf("The data comes from %s: %s at revision %d.", c.source.title, human.Count(plan.Source.Keys, "key"), plan.Source.Revision))
		c.p.Note(slices.Concat(plan.Lost, plan.Notes)...)
	}
	return nil
}

// reportNoCopy ends a repeated run. It fails for a source that can change, so that a script does not go on to remove that source.
func (c *initCommand) reportNoCopy(ctx context.Context) error {
	if c.source.from == "" {
		return nil
	}
	text := "An earlier run has taken the data from " + c.source.title + ", and this run has copied nothing."
	if c.source.restores {
		c.p.Note(text)
		return nil
	}
	return fmt.Errorf("the server lacks any later writes to the source. %s If the source has had no writes since, continue. "+
		"Otherwise this machine must be set up again. %s", text, c.fromScratch(ctx))
}

// hasCopy reports whether an unfinished run has written the data.
func (c *initCommand) hasCopy(ctx context.Context) (bool, error) {
	if !c.earlier.exists || c.earlier.lost {
		return false, nil
	}
	return restore.Target{Flags: &c.opts, Logger: slog.New(slog.DiscardHandler)}.HasData(ctx)
}

// copyData writes the new server's data.
func (c *initCommand) copyData(ctx context.Context) error {
	if c.opts.Datastore == "" {
		if err := c.place.MakeDir(c.place.DataDir); err != nil { // the files get the owner of this directory
			return err
		}
	}
	switch {
	case c.source.restores && c.copied: // a restore proves its data before they appear
		return nil
	case c.source.restores:
		return c.restore(ctx)
	case c.copied: // a migration proves them afterwards. It may not have got that far, or the proof has failed
		if err := c.migrate(ctx, c.tools.Migrate); err != nil {
			return fmt.Errorf("an unfinished run has copied the data, but the copy does not match the source: %w\n%s", err, c.copyAnew())
		}
		return nil
	}
	return c.migrate(ctx, c.tools.Migrate)
}

func (c *initCommand) copyAnew() string {
	if c.opts.Datastore != "" {
		return "To copy the data again, stop the source's clients, drop the schema " + c.opts.DatastoreName + ", and run this command again"
	}
	return "To copy the data again, stop the source's clients, move " + c.place.DataDir + " away, and run this command again"
}
