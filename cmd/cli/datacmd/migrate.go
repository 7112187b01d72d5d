package datacmd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/migrate"
	"github.com/keelson-io/keelson/server/config"
)

type migrateCommand struct {
	from, to string
	// fromPassword and toPassword are the paths of password files.
	fromPassword, toPassword string
	client                   resolve.Client
	local                    *etcdclient.Dialer // for --local
	source                   resolve.Source     // for a backup
	at                       source.Moment
	opts                     migrate.Options
	check                    bool
	host                     resolve.Host // for the target store:NAME
}

// Migrate is "keelson migrate".
var Migrate = &command.Command{
	Name:    "migrate",
	Brief:   "copy from/to etcd or kine",
	Summary: "Copy a store between etcd, Keelson and kine, and verify that the copy is complete.",
	Examples: [2]string{
		"keelson migrate --from http://127.0.0.1:2379 --to dir:/var/lib/keelson --dry-run",
		"keelson migrate --from kine+sqlite:state.db --to snapshot:snapshot.db",
	},
	Usage: []string{
		"--from SOURCE --to TARGET [flags]",
		"--local --to TARGET [flags]",
		"--check --from SOURCE --to STORE [flags]",
	},
	Details: `The source is never changed. If some of its data cannot be copied to the target, the command says so before it writes
anything, and continues only with --yes. The same applies if the source receives writes during the migration, because the copy
would lack them. Existing data is overwritten only if you ask for it. If the command is interrupted, run it again.

SOURCE and TARGET are one of:

  https://HOST:PORT[,…]   a running etcd or Keelson, also http://, unix:// and unixs://
                          As a target, it gets the current keys, at new revisions
  dir:PATH                a Keelson data directory. A source may also be a stopped etcd's
                          data directory
  snapshot:PATH           a snapshot. As a source, also a member's database (member/snap/db)
  postgres://…            Keelson's data in Postgres. ?datastore-name=NAME selects the schema
                          As a target, the schema must not exist yet
  kine+sqlite:PATH        kine's SQLite file. k3s has it in server/db/state.db
  kine+postgres://…       kine's database in Postgres
  kine+mysql://USER:PW@tcp(H:P)/DB
                          kine's database in MySQL or MariaDB
  store:NAME              a store of keelson host, as the target only. To copy from such a
                          store, give the host's URL and a client certificate for that store
  PATH                    as a source: a file, a data directory or a backup directory
  s3://BUCKET/PREFIX      as a source: a backup or a snapshot in a bucket

With --local, the source is the server that runs on this machine. Its certificates and password are not used for the target.

From a continuous backup, the command copies the keys as of one point in time, without their history.
A store that is made from a backup or a snapshot gets a raised revision, so that all clients list again.

A password on the command line is visible in the process list. Put it into a file and use --from-password-file or
--to-password-file. The command also reads etcdctl's environment variables, such as ETCDCTL_PASSWORD. ETCDCTL_USER applies only to
the source.

--check copies nothing. It compares the source of an earlier migration with the store that was made from it. The store may have
changed since. STORE has the same syntax as SOURCE.

With or without --check, the exit code is 0 if the copy matches the source, 1 if something failed or would be lost, and 2 for
wrong usage.`,
	NewRunner: func() command.Runner { return new(migrateCommand) },
}

func (c *migrateCommand) Define(f *command.Flags) {
	o := &c.opts
	o.Member = config.Default()
	f.Own("--from SOURCE", "the store to copy", &c.from)
	f.Own("--to TARGET", "where to put the copy", &c.to)
	f.Own("--check", "compare an earlier migration's source with the store that was made from it. Write nothing", &c.check)
	f.Own("--yes", "continue even if some data will be lost", &o.Accept)
	f.DryRun("print what would be done", &o.DryRun)
	f.Own("--history", "for a running server as the target: replay the source's whole history in order, instead of writing only the current keys", &o.History)
	f.Own("--merge", "add to a running server that has keys already. Keys of the same name are overwritten", &o.Merge)
	resolve.DefineMigration(f, o, &c.fromPassword)
	f.Own("--to-cacert FILE", "as --cacert, for the target only. If you give --to-cacert, --to-cert, --to-key or --to-user, none of the source's "+
		"credentials are used for the target", &o.TargetClient.CAFile)
	f.Own("--to-cert FILE", "as --cert, for the target only", &o.TargetClient.CertFile)
	f.Own("--to-key FILE", "as --key, for the target only", &o.TargetClient.KeyFile)
	f.Own("--to-user NAME[:PASSWORD]", "as --user, for the target only", &o.TargetClient.User)
	f.Own("--name NAME", "for a new data directory: the member's name; '"+o.Member.Name+"' if not given", &o.Member.Name)
	f.Own("--initial-cluster NAME=URL[,…]", "for a new data directory: the members of the new cluster. Run the command for each member, with the same source", &o.Member.InitialCluster)
	f.Own("--initial-cluster-token TOKEN", "the token of the new cluster", &o.Member.InitialClusterToken)
	f.Own("--initial-advertise-peer-urls URL[,…]", "the member's peer URLs in the new cluster", &o.Member.AdvertisePeerURLs)
	resolve.DefinePeers(f, &o.Member)
	f.Own("--datastore-password-file FILE", "a file with the password of postgres://…", &o.Member.DatastorePasswordFile)
	f.Own("--to-password-file FILE", "a file with the password for the target's database, or for its etcd user", &c.toPassword)
	c.defineHosted(f)
	f.Output("the plan, what is lost, and the result of the verification")
	f.Under("Flags for a backup as the source", func() {
		f.Own("--at MOMENT", resolve.MomentHelp, resolve.SetMomentOrLatest(f, &c.at))
		c.source.DefineIdentity(f)
		c.source.DefineChoice(f, "which timeline (unbroken history of the store) to read; if not given, the newest timeline that contains the moment")
	})
	c.source.DefineBucket(f)
	c.client.Bulk = true
	c.client.DefineForURLs(f)
	resolve.DefineLocal(f)
}

// complete checks the flags, and fills in c.opts.
func (c *migrateCommand) complete(f *command.Flags) (err error) {
	switch name := f.FirstGiven("from", "from-password-file"); {
	case c.from == "" && !resolve.For(f).Local(), c.to == "":
		return command.UsageError("--from and --to are required")
	case !resolve.For(f).Local():
	case name != "":
		return command.UsageError("--local names the source, so it excludes --%s", name)
	default:
		source := c.client // the copy borrows the server's password, which the target must not get
		source.Instead = "from"
		if c.local, err = source.Dialer(); err != nil {
			return err
		}
		c.from = c.local.Endpoints
		if f.Given("user") && c.client.User != "" { // the password was read, and none was borrowed
			c.client.Options = source.Options
		}
	}
	if c.client.CommandTimeout < 0 {
		return command.UsageError("--command-timeout must not be negative")
	}
	if err := c.parsePlaces(f); err != nil {
		return command.AsUsage(err)
	}
	if err := c.checkHosted(f); err != nil {
		return command.AsUsage(err)
	}
	complete := resolve.CompletePeers
	if c.check || c.opts.To.Kind != migrate.KeelsonDir {
		complete = resolve.WithoutPeers
	}
	if err := complete(f, &c.opts.Member); err != nil {
		return err
	}
	c.opts.Member.EnsureDefaults()
	return nil
}

// parsePlaces parses --from and --to, and resolves their credentials.
func (c *migrateCommand) parsePlaces(f *command.Flags) (err error) {
	o := &c.opts
	if o.From, err = migrate.ParseSource(c.from); err != nil {
		return fmt.Errorf("--from: %w", err)
	}
	parse := migrate.ParseTarget
	if c.check {
		parse = migrate.ParseSource // with --check the target exists and is only read
	}
	if o.To, err = parse(c.to); err != nil {
		return fmt.Errorf("--to: %w", err)
	}
	if o.WALDir != "" && o.From.Kind != migrate.KeelsonDir && o.From.Kind != migrate.EtcdDir {
		return fmt.Errorf("--wal-dir can only be used with a data directory, but the source is %v", o.From)
	}
	if name := f.FirstGiven(slices.Concat([]string{"at", "backup-store", "timeline"}, resolve.BucketFlags)...); name != "" && o.From.Kind != migrate.Backup {
		return fmt.Errorf("--%s is for a backup directory or s3://, but the source is %v", name, o.From)
	}
	o.IdentityFile = c.source.Server.BackupIdentityFile
	return c.resolveCredentials(f)
}

// resolveCredentials sets the passwords of the source and the target. If no client flags are given for the target, the target uses
// those of the source. But a user from ETCDCTL_USER is never used for the target, because that user may be meant for another server.
func (c *migrateCommand) resolveCredentials(f *command.Flags) (err error) {
	o, client := &c.opts, &c.client
	forSource := o.From.Kind == migrate.Endpoint && c.fromPassword == ""
	forTarget := o.From.Kind != migrate.Endpoint && o.To.Kind == migrate.Endpoint && c.toPassword == "" && f.Given("user")
	if c.local == nil && (forSource || forTarget || f.Given("password-file")) {
		if err := client.ReadPassword(); err != nil {
			return err
		}
	}
	o.Client = client.ForMigration()
	password := "" // for the target's user
	if o.TargetClient == (migrate.Client{}) {
		o.TargetClient, password = o.Client, client.Password
		switch {
		case !f.Given("user"):
			o.TargetClient.User = ""
		case o.From.Kind == migrate.Endpoint && o.To.Kind == migrate.Endpoint && c.toPassword == "":
			c.toPassword = c.fromPassword
		}
	}
	target := client.ForMigration()
	target.CAFile, target.CertFile, target.KeyFile, target.User = o.TargetClient.CAFile, o.TargetClient.CertFile, o.TargetClient.KeyFile, o.TargetClient.User
	o.TargetClient = target
	if c.local != nil {
		o.Client = migrate.Client{Dialer: c.local}
	}
	for _, side := range []struct {
		place              *migrate.Place
		user               *string
		userFlag, fileFlag string
		file, password     string
	}{
		{&o.From, &o.Client.User, "--user", "--from-password-file", c.fromPassword, client.Password},
		{&o.To, &o.TargetClient.User, "--to-user", "--to-password-file", c.toPassword, password},
	} {
		switch {
		case side.place.Kind == migrate.Endpoint:
			if *side.user, err = resolve.WithPassword(*side.user, side.file, side.password); err != nil {
				return fmt.Errorf("%s and %s: %w", side.userFlag, side.fileFlag, err)
			}
		case side.file != "" && !side.place.Database():
			return fmt.Errorf("%s can only be used for a database or a server's user, not for %v", side.fileFlag, side.place)
		default:
			side.place.PasswordFile = side.file
		}
	}
	return nil
}

func (c *migrateCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if err := c.complete(p.Flags); err != nil {
		return err
	}
	backup := resolve.BackupAsFile{Program: p, Options: c.source.Named(c.opts.From.Where), At: c.at}
	backup.Options.TempDir, backup.Options.Neighbours = c.opts.TempDir, true
	backup.Careful = !c.opts.Accept && !c.check && c.opts.To.Kind != migrate.Endpoint // a running server keeps its own users
	defer backup.Close()
	c.opts.OpenBackup, c.opts.Reached = backup.Open, backup.Reached
	if c.check {
		return checkMigration(ctx, p.Printer(), c.opts)
	}
	if c.opts.To.Kind == migrate.HostedStore {
		conn, err := c.host.ConnectHost(ctx)
		if err != nil {
			return err
		}
		defer conn.Close()
		c.opts.Host = conn
	}
	return RunMigration(ctx, p.Printer(), c.opts)
}

// checkMigration calls migrate.Check, and prints the comparison.
func checkMigration(ctx context.Context, to display.Printer, o migrate.Options) error {
	out := newMigrateOutput(to, &o)
	found, err := migrate.Check(ctx, o)
	out.Bar.Clear()
	if err == nil || errors.Is(err, migrate.ErrDiffers) || errors.Is(err, migrate.ErrInconclusive) {
		out.comparison(&found)
	}
	return errors.Join(err, out.Err)
}

// RunMigration calls migrate.Run, and prints the plan and the proof.
func RunMigration(ctx context.Context, to display.Printer, o migrate.Options) error {
	out := newMigrateOutput(to, &o)
	start := time.Now()
	proof, err := migrate.Run(ctx, o)
	out.Bar.Clear()
	switch {
	case errors.Is(err, migrate.ErrLoss) && proof.Of != "": // the source has gone on, so do not print "equal"
	case errors.Is(err, migrate.ErrLoss):
		return fmt.Errorf("%w (nothing was written)", err)
	case proof.Of != "":
		out.proof(proof, time.Since(start))
	}
	return errors.Join(err, out.Err)
}

// defineHosted defines the flags that move a customer into a store of a host.
func (c *migrateCommand) defineHosted(f *command.Flags) {
	o := &c.opts
	f.Own("--prefix PREFIX", "copy only the current keys under this prefix, with their revisions and leases. The user needs permissions only for this prefix", &o.Prefix)
	f.Own("--new-prefix PREFIX", "the prefix that replaces --prefix in the target, such as /registry/", &o.NewPrefix)
	f.Server("--admin-socket PATH", "for store:NAME: the host's private socket", &c.host.Socket)
	f.Own("--to-host URL[,…]", "for store:NAME: the host's URLs, instead of its socket. Give an administrator's --to-cert and --to-key", &c.host.Endpoints)
	f.Own("--replace", "for store:NAME: replace its keys and users. The host keeps the old data for a day", &o.Replace)
}

// checkHosted checks those flags, and completes c.host.
func (c *migrateCommand) checkHosted(f *command.Flags) error {
	o, h := &c.opts, &c.host
	endpoints := h.Endpoints
	h.Options = c.client.Options
	h.Endpoints = endpoints
	// An unset shell variable must not select the keys of all customers.
	if f.Given("prefix") && o.Prefix == "" || f.Given("new-prefix") && o.NewPrefix == "" {
		return errors.New("--prefix and --new-prefix must not be empty")
	}
	unused, why := []string{"admin-socket", "to-host", "replace"}, "is only for the target store:NAME"
	if o.To.Kind == migrate.HostedStore {
		unused = []string{"merge", "history", "renumber", "to-user", "name", "initial-cluster", "initial-cluster-token", "initial-advertise-peer-urls"}
		if why = "has no meaning for this target"; !f.Given("to-host") {
			unused = append(unused, "to-cacert", "to-cert", "to-key")
		}
	}
	if name := f.FirstGiven(unused...); name != "" {
		return fmt.Errorf("--%s %s", name, why)
	}
	switch remote := f.Given("to-host"); {
	case o.To.Kind != migrate.HostedStore:
	case remote && f.Given("admin-socket"), !remote && h.Socket == "", remote && h.Endpoints == "":
		return errors.New("say where the host is: give either --admin-socket, which is admin.sock in its data directory, or --to-host")
	case remote && !(f.Given("to-cert") && f.Given("to-key")):
		return errors.New("--to-host needs an administrator's --to-cert and --to-key")
	case remote:
		t := o.TargetClient
		h.Socket = ""
		h.CAFile, h.CertFile, h.KeyFile = t.CAFile, t.CertFile, t.KeyFile
	}
	return nil
}

// migrateOutput prints the plan and the result of a migration.
type migrateOutput struct {
	display.Printer
	from, to migrate.Place
}

// newMigrateOutput makes the migration of o report to the output.
func newMigrateOutput(to display.Printer, o *migrate.Options) *migrateOutput {
	out := &migrateOutput{Printer: to, from: o.From, to: o.To}
	o.Plan, o.Lost, o.Progress = out.plan, out.lost, out.Bar.Meter(display.Count)
	o.Logger = slog.New(slog.DiscardHandler)
	return out
}

func (o *migrateOutput) plan(p migrate.Plan) {
	s := p.Source
	lines := []string{
		fmt.Sprintf("from  %v: revision %d, %s, %s, %s (%s), %s, %s, %s",
			o.from, s.Revision, display.CompactedAt(s.Compact), human.Count(s.Keys, "key"), human.Count(s.Rows, "change"), human.Count(s.Bytes, "byte"),
			human.Count(s.Leases, "lease"), human.Count(s.Users, "user"), human.Count(s.Roles, "role")),
		fmt.Sprintf("to    %v", o.to),
	}
	for _, part := range []struct {
		name  string
		texts []string
	}{{"kept", p.Kept}, {"LOST", p.Lost}, {"note", p.Notes}} {
		for _, text := range part.texts {
			lines = append(lines, part.name+"  "+text)
		}
	}
	o.Print(map[string]migrate.Plan{"plan": p}, lines...)
}

// lost prints a warning about data loss that was discovered after the plan was printed.
func (o *migrateOutput) lost(text string) {
	o.Print(map[string]string{"lost": text}, "LOST  "+text)
}

func (o *migrateOutput) proof(p migrate.Proof, took time.Duration) {
	verdict := "equal"
	if p.Source != p.Target {
		verdict = "DIFFERENT"
	}
	line := func(name string, d migrate.Digest) string {
		revision := ""
		if d.Revision > 0 {
			revision = fmt.Sprintf("revision %d, ", d.Revision)
		}
		return fmt.Sprintf("%s  %s%s, %s, sha256 %s", name, revision, human.Count(d.Rows, "row"), human.Count(d.Keys, "key"), d.Hash)
	}
	hashkv := ""
	if p.HashKV != 0 {
		hashkv = fmt.Sprintf(", hashkv %d", p.HashKV)
	}
	others := ""
	if p.Others > 0 {
		others = "; the target has " + human.Count(p.Others, "other key")
	}
	o.Print(map[string]migrate.Proof{"proof": p},
		line("source", p.Source), line("target", p.Target)+hashkv, fmt.Sprintf("%s: %s%s (%v)", verdict, p.Of, others, took.Round(time.Millisecond)))
}

// comparison prints the result of --check, with a line for each key that does not match.
func (o *migrateOutput) comparison(found *migrate.Comparison) {
	lines := []string{
		fmt.Sprintf("source   %v: revision %d, %s", o.from, found.Revision, human.Count(found.Keys, "key")),
		fmt.Sprintf("store    %v: revision %d, %s", o.to, found.Current, display.CompactedAt(found.Compact)),
	}
	for _, text := range found.Notes {
		lines = append(lines, "note     "+text)
	}
	if found.Renewed {
		lines = append(lines, "note     the store's revisions differ from the source's, so only values are compared")
	}
	for _, part := range []struct {
		name string
		keys []string
	}{{"MISSING", found.Missing}, {"DIFFERS", found.Different}, {"EXTRA", found.Extra}, {"HIDDEN ", found.Hidden}, {"unknown", found.Unknown}} {
		for _, key := range part.keys {
			lines = append(lines, fmt.Sprintf("%s  %q", part.name, key))
		}
	}
	summary := fmt.Sprintf("%s equal; %s changed since the migration", human.Agree(found.Equal, "key is", "keys are"), human.Agree(found.Changed, "has", "have"))
	if found.Changed > 0 {
		summary += ", and cannot be compared"
	}
	lines = append(lines, summary)
	if n := len(found.Hidden); n > 0 {
		lines = append(lines, human.Agree(n, "key is", "keys are")+" hidden by an index of the source and missing in the store: a migration by an older Keelson missed such keys")
	}
	if n := len(found.Unknown); n > 0 {
		lines = append(lines, human.Agree(n, "key is", "keys are")+" unknown: the store lacks the key or its value, and its history no longer shows whether it arrived")
	}
	if n := found.Restored; n > 0 {
		lines = append(lines, human.Agree(n, "key was", "keys were")+" created later with the same value")
	}
	if found.Equal+found.Changed+found.Restored == found.Keys && len(found.Extra) == 0 {
		lines = append(lines, "complete: every key of the source arrived in the store, or was created there later")
	}
	o.Print(map[string]*migrate.Comparison{"check": found}, lines...)
}
