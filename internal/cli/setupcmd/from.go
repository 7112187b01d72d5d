package setupcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/lineage/headroom"
	"github.com/keelson-io/keelson/migrate"
)

// sourceFlag is a flag that init passes on to restore or to migrate.
type sourceFlag struct{ syntax, text string }

var (
	restoreFlags = []sourceFlag{
		{"--to MOMENT", "for a backup: a revision or a time, as for keelson restore; the newest if not given"},
		{"--backup-store ID", "for a backup: which store to restore, if the backup contains several"},
		{"--timeline ID", "for a backup: which timeline (unbroken history) to restore. keelson backup list shows them"},
		{"--skip-hash-check", "for a snapshot: do not check its sha256. Needed for files without one, such as member/snap/db"},
	}
	migrateFlags = []sourceFlag{
		{"--yes", "continue even if some of the source's data cannot be copied"},
		{"--from-password-file FILE", "a file with the password for the source's database, or for its etcd user"},
		{"--lost-quorum", "for a running server: copy even if it lags or has no leader"},
		{"--wal-dir DIR", "for a data directory: the --wal-dir that its server used"},
		{"--ignore-wal", "for a data directory whose server did not shut down cleanly: copy only its database, and ignore the write-ahead log"},
		{"--renumber", "for kine: assign new revisions to changes that have the same revision"},
		{"--quiet-time DURATION", "how long to check that a running source receives no writes"},
		{"--tmp-dir DIR", "the directory for a temporary copy; TMPDIR if not given"},
	}
	// clientFlags go to migrate too.
	clientFlags = []sourceFlag{
		{"--cacert FILE", "the CA that signed the source's certificate"},
		{"--cert FILE", "a client's certificate"},
		{"--key FILE", "that client's key"},
		{"--insecure-skip-tls-verify", "do not verify the source's certificate. For tests only"},
		{"--user NAME[:PASSWORD]", "the user, if authentication is enabled"},
		{"--password PASSWORD", "the user's password, if --user has none"},
		{"--password-file FILE", "a file with that password"},
		{"--dial-timeout DURATION", "how long to wait for a connection"},
		{"--command-timeout DURATION", "how long to wait for a response"},
		{"--keepalive-time DURATION", "the interval of pings on an idle connection"},
		{"--keepalive-timeout DURATION", "how long to wait for the response to a ping"},
	}
)

func (f sourceFlag) name() string { return strings.Fields(f.syntax)[0][len("--"):] }

// dataSource is --from with its flags.
type dataSource struct {
	from string
	args []string

	// title names the source without a password. restores is set if restore reads it, and not migrate.
	title    string
	restores bool
}

func (d *dataSource) define(f *command.Flags) {
	f.Own("--from SOURCE", "start with the data from a backup, a snapshot, a data directory, a running etcd or kine", &d.from)
	f.Under("Flags for --from", func() { d.pass(f, slices.Concat(restoreFlags, migrateFlags)) })
	f.Under("Flags for a running server as --from", func() { d.pass(f, clientFlags) })
}

// pass defines flags that only collect their arguments.
func (d *dataSource) pass(f *command.Flags, flags []sourceFlag) {
	for _, flag := range flags {
		collect := func(value string) error {
			d.args = append(d.args, "--"+flag.name()+"="+value)
			return nil
		}
		if strings.Contains(flag.syntax, " ") {
			f.Own(flag.syntax, flag.text, collect)
		} else {
			f.Own(flag.syntax, flag.text, command.SwitchFunc(collect))
		}
	}
}

// complete finds out which command reads the source. restore gets all that it can read, because it raises the revision.
func (d *dataSource) complete(f *command.Flags) error {
	unusable, reason := slices.Concat(restoreFlags, migrateFlags, clientFlags), "needs --from"
	if f.Given("from") {
		if d.from == "" {
			return command.UsageError("--from must not be empty")
		}
		from, err := migrate.ParseSource(d.from)
		if err != nil {
			return fmt.Errorf("--from: %w", err)
		}
		d.restores = (from.Kind == migrate.Backup || from.Kind == migrate.Snapshot) && from.Where == d.from
		if !from.Database() && !strings.Contains(from.Where, "://") {
			if from.Where, err = filepath.Abs(from.Where); err != nil {
				return err
			}
		}
		d.title = from.String()
		unusable, reason = restoreFlags, "is not for "+d.title
		if d.restores {
			unusable = slices.Concat(migrateFlags, clientFlags)
		}
	}
	for _, flag := range unusable {
		if f.Given(flag.name()) {
			return command.UsageError("--%s %s", flag.name(), reason)
		}
	}
	return nil
}

// identity describes the data for rule 3.
func (d *dataSource) identity() string {
	choices := slices.DeleteFunc(slices.Clone(d.args), func(arg string) bool {
		name, _, _ := strings.Cut(arg, "=")
		return !slices.Contains([]string{"--to", "--backup-store", "--timeline"}, name)
	})
	slices.Sort(choices)
	return strings.Join(append([]string{d.title}, choices...), " ")
}

// accessArgs returns the flags with which restore reads a backup that other flags name.
func accessArgs(from destination.Destination, identityFile string) []string {
	var args []string
	for name, value := range from.Access().S3.ForReading().All() { // not Flags, which hides a login from a reader
		args = append(args, "--"+name+"="+value)
	}
	if identityFile != "" {
		args = append(args, "--backup-identity-file="+identityFile)
	}
	return args
}

// backup returns where --from leads if it is read as a backup.
func (d *dataSource) backup() destination.Destination {
	at, _ := destination.ParseSource(d.from) // complete has checked it
	return at
}

// sourceArgs returns the flags with which restore reads --from.
func (c *initCommand) sourceArgs() []string {
	identityFile := cmp.Or(c.opts.BackupIdentityFile, c.backup.Server.BackupIdentityFile) // a pipe can be read only once
	return append([]string{"--from=" + c.source.from}, accessArgs(c.source.backup().With(c.sourceAccess()), identityFile)...)
}

// copyArgs returns the arguments that bring the source to the new server.
func (c *initCommand) copyArgs() []string {
	o := &c.opts
	args := append([]string{"--name=" + o.Name}, c.source.args...)
	if o.Peers != "" {
		args = append(args, "--peers="+o.Peers)
	}
	if c.newRevision != 0 {
		args = append(args, fmt.Sprint("--new-revision=", c.newRevision))
	}
	if o.DatastorePasswordFile != "" {
		args = append(args, "--datastore-password-file="+o.DatastorePasswordFile)
	}
	switch {
	case c.source.restores && o.Datastore != "":
		return slices.Concat(args, c.sourceArgs(), []string{"--datastore=" + o.Datastore, "--datastore-name=" + o.DatastoreName})
	case c.source.restores:
		return slices.Concat(args, c.sourceArgs(), []string{"--data-dir=" + o.DataDir})
	case o.Datastore == "":
		return append(args, "--from="+c.source.from, "--to=dir:"+o.DataDir)
	}
	separator := "?"
	if strings.Contains(o.Datastore, "?") {
		separator = "&"
	}
	return append(args, "--from="+c.source.from, "--to="+o.Datastore+separator+"datastore-name="+url.QueryEscape(o.DatastoreName))
}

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

// restored is what "keelson restore" reports.
type restored struct {
	Keys           int64
	Revision       int64
	SourceRevision int64      `json:"source_revision"`
	SourceTime     *time.Time `json:"source_time"`
	Obstacle       string
}

func (r restored) String() string {
	text := fmt.Sprintf("%s at revision %d", units.Count(r.Keys, "key"), r.SourceRevision)
	if r.SourceTime != nil {
		text += r.SourceTime.UTC().Format(" (2006-01-02 15:04:05 UTC)")
	}
	return text
}

func (s *setup) restore(ctx context.Context, args ...string) (r restored, err error) {
	var out strings.Builder
	if err := s.run(ctx, s.tools.Restore, &out, append(args, "--json")...); err != nil {
		return r, err
	}
	if err = json.Unmarshal([]byte(out.String()), &r); err == nil && r.Obstacle != "" {
		err = errors.New(r.Obstacle)
	}
	return r, err
}

// checkSource reads the source in a dry run.
func (c *initCommand) checkSource(ctx context.Context) error {
	args := append(c.copyArgs(), "--dry-run")
	if !c.source.restores {
		if err := c.checkMigration(ctx, args); err != nil {
			return err
		}
		_, err := c.takeOverBackup(ctx)
		return err
	}
	found, err := c.restore(ctx, args...)
	if err != nil {
		return err
	}
	c.p.Note(fmt.Sprintf("The data comes from %s: %v.", c.source.title, found))
	reached, err := c.takeOverBackup(ctx)
	if least := reached + headroom.Revisions; reached > 0 && least > found.Revision { // clients may have seen the backup's revisions
		c.newRevision = least
	}
	return err
}

func (c *initCommand) checkMigration(ctx context.Context, args []string) error {
	var out strings.Builder
	if err := c.run(ctx, c.tools.Migrate, &out, append(args, "--json")...); err != nil {
		return err
	}
	var first struct {
		Plan struct {
			Source      struct{ Keys, Revision int64 }
			Lost, Notes []string
		}
	}
	if err := json.NewDecoder(strings.NewReader(out.String())).Decode(&first); err != nil {
		return err
	}
	plan := first.Plan
	if len(plan.Lost) > 0 && !slices.Contains(c.source.args, "--yes=true") {
		return fmt.Errorf("%w (--yes accepts this): %s", migrate.ErrLoss, strings.Join(plan.Lost, "; "))
	}
	if c.dryRun { // the real copy prints its plan
		c.p.Note(fmt.Sprintf("The data comes from %s: %s at revision %d.", c.source.title, units.Count(plan.Source.Keys, "key"), plan.Source.Revision))
		c.p.Note(slices.Concat(plan.Lost, plan.Notes)...)
	}
	return nil
}

// reportNoCopy ends a repeated run. It fails for a source that can change, so that a script does not go on to remove that source.
func (c *initCommand) reportNoCopy() error {
	if c.source.from == "" {
		return nil
	}
	text := "An earlier run has taken the data from " + c.source.title + ", and this run has copied nothing."
	if c.source.restores {
		c.p.Note(text)
		return nil
	}
	return fmt.Errorf("the server lacks any later writes to the source. %s If the source has had no writes since, continue. Otherwise%s", text, c.setAside())
}

// hasCopy reports whether an unfinished run has written the data.
func (c *initCommand) hasCopy(ctx context.Context) (bool, error) {
	if !c.earlier.exists {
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
		_, err := c.restore(ctx, c.copyArgs()...)
		return err
	case c.copied: // a migration proves them afterwards, and may not have got that far
		args := slices.DeleteFunc(c.copyArgs(), func(arg string) bool { return strings.HasPrefix(arg, "--peers=") })
		if err := c.run(ctx, c.tools.Migrate, c.p.Stderr, append(args, "--check")...); err != nil {
			return fmt.Errorf("an unfinished run has copied the data, but the copy does not match the source: %w\n%s", err, c.copyAnew())
		}
		return nil
	}
	return c.run(ctx, c.tools.Migrate, c.p.Stderr, c.copyArgs()...)
}

func (c *initCommand) copyAnew() string {
	if c.opts.Datastore != "" {
		return "To copy the data again, stop the source's clients, drop the schema " + c.opts.DatastoreName + ", and run this command again"
	}
	return "To copy the data again, stop the source's clients, move " + c.place.DataDir + " away, and run this command again"
}
