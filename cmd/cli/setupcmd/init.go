package setupcmd

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/witness"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/settings"
)

// Init returns "keelson init".
func Init(tools Tools) *command.Command {
	return &command.Command{
		Name:    "init",
		Brief:   "set up the first server",
		Summary: "Set up a server with TLS and a backup, and start it.",
		Examples: [2]string{
			"keelson init --backup-to s3://bucket/prod",
			"keelson init --dir demo --address 127.0.0.1 --from snapshot.db --dry-run",
		},
		Usage: []string{"[--backup-to BACKUP] [--from SOURCE | --standby-of URL] [flags]"},
		Details: `The command creates the certificates and /etc/keelson/keelson.yaml, starts keelson.service, and shows the status. Run
it as root. With --dir it needs neither root nor systemd, and prints the command that starts the server.

The command checks everything before it changes anything, and never overwrites data or settings. If it is interrupted, run it
again with the same flags. The service cannot start until the setup is complete.

With --backup-to the server backs up continuously, and restores the backup automatically if the server's data is lost. It keeps
the backup for 30 days, or as long as the last server of that backup did. The service cannot see credentials in your environment,
such as AWS_SECRET_ACCESS_KEY or PGPASSWORD, so they are written to files that only the service can read.

--from accepts every source that 'keelson restore' or 'keelson migrate' accepts. A backup or a snapshot file is restored: the
store's revision is raised, so that all clients relist. Any other source is migrated, and the revisions stay the same.
The server keeps those limits of the source that are above the defaults.

--standby-of moves the data of a running etcd or Keelson to the new server without downtime. The new server copies that source and
keeps replicating from it, until you run 'keelson cutover'.

Keep a copy of /var/lib/keelson/pki/ca-and-key.pem (the CA and its private key) outside the cluster. To recover after all machines
are lost, give the old --backup-to, and give that copy as --ca. The clients' certificates then stay valid.

If a server that is set up has lost its data, it waits. 'keelson init --empty', without other settings, lets it begin an empty store.
If it has lost its keys too, 'keelson init --from BACKUP', without other settings, restores it and keeps keelson.yaml.

Add more machines with 'keelson join'. If the data is in Postgres, run 'keelson init' on each machine instead, with the same
--datastore and --ca. If all those machines and the CA are lost, leave --ca out: the command then offers to create a new CA.`,
		Synonyms:  []string{"setup", "bootstrap"},
		NewRunner: func() command.Runner { return &initCommand{tools: tools} },
	}
}

type initCommand struct {
	*setup
	tools  Tools
	flags  machineFlags
	backup resolve.DestinationFlags // its Server has all flags that are the server's
	source dataSource
	caFile string
	empty  bool

	founder pki.Founder
	// copied is set if an unfinished run has written the data of --from, and restores if the server will restore its backup.
	copied, restores bool
	// hasStore is set if the database in --datastore has the store already.
	hasStore bool
	// reached is the highest revision in the place for backups. Clients may have seen it.
	reached int64
	limits  limits
}

func (c *initCommand) Define(f *command.Flags) {
	o := &c.backup.Server
	o.DatastoreName = config.Default().DatastoreName
	f.Server("--backup-to BACKUP", "keep a continuous backup in a directory on another disk, or in s3://BUCKET/PREFIX", &o.BackupTo)
	f.Server("--witness PLACE", "the tie-breaker that lets a two-machine cluster fail over: a directory on a network share, or s3://BUCKET/PREFIX", &o.Witness)
	c.source.define(f)
	f.Own("--ca FILE", "use this CA for the clients instead of a new one: a ca-and-key.pem, or a directory with ca.crt and ca.key", &c.caFile)
	f.Own("--empty", "start with no data even though --ca is from an earlier cluster, or this server has lost its data. The clients will find an empty store", &c.empty)
	f.Server("--sync MODE", "strict (fsync every write), or relaxed (delay the fsync of Kubernetes' heartbeats and events, for a single server on an SD card); strict if not given", &o.Sync)
	c.flags.define(f, "the address of the default route's interface")
	c.defineStandby(f)
	f.Under("Flags for Postgres", func() {
		f.Server("--datastore URL", "keep the data in this database", &o.Datastore)
		f.Server("--datastore-name NAME", "the schema in the database; "+o.DatastoreName+" if not given", &o.DatastoreName)
		f.Server("--datastore-password-file FILE", "a file with the database's password", &o.DatastorePasswordFile)
	})
	f.Under("Flags for encryption", func() {
		f.Own("--backup-recipient KEY", "encrypt the backup to this age public key. Repeat the flag for more keys", func(key string) error {
			o.BackupRecipients = append(o.BackupRecipients, key) // package flag would print a refused value, which may be a secret key
			return nil
		})
		c.backup.DefineIdentity(f)
		f.Server("--backup-unencrypted", "make an unencrypted backup even if the last backup is encrypted", &o.BackupUnencrypted)
		c.backup.DefineSSE(f)
	})
	c.backup.DefineBucket(f)
}

func (c *initCommand) Run(ctx context.Context, p *command.Program, _ []string) (err error) {
	if err := c.checkFlags(p); err != nil {
		return err
	}
	c.flags.onlyRestores = onlyRestores(p.Flags)
	if c.setup, err = begin(ctx, p, c.tools, c.flags); err != nil {
		return err
	}
	defer c.close()
	if c.empty && c.earlier.finished && p.Flags.OnlyGiven("empty", "dir", "dry-run", "write-out", "w", "json") {
		return c.beginEmpty(ctx)
	}
	if c.empty && c.caFile == "" && !c.earlier.finished {
		return command.UsageError("--empty needs --ca, or a machine that is set up")
	}
	plan, write := c.plan, c.write
	if c.earlier.lost || c.onlyRestores && c.earlier.finished { // the second is a repetition after a start that has failed
		plan, write = c.keepSettings, c.writeLostFiles
	}
	if err := plan(ctx); err != nil {
		return err
	}
	if err := c.check(ctx); err != nil {
		return err
	}
	c.describeLimits()
	if err := c.checkReplacement(ctx); err != nil {
		return err
	}
	if c.dryRun {
		if c.keepsOldStore() {
			p.Note(keptUncounted)
		}
		return c.preview(c.result(), "")
	}
	if !c.earlier.finished {
		err = write(ctx)
	} else if c.empty {
		_, err = c.allowEmpty(ctx)
	}
	if err != nil {
		return err
	}
	if err := c.finish(ctx, c.ending()); err != nil || !c.earlier.finished {
		return err
	}
	return c.reportNoCopy(ctx)
}

// keepsOldStore reports whether the server gets a store from before this run, although the flags ask for no data.
func (c *initCommand) keepsOldStore() bool {
	return (c.earlier.finished || c.hasStore) && c.source.from == "" && c.opts.StandbyOf == ""
}

// inS3 returns the first place that the flags put in S3, if there is one.
func (c *initCommand) inS3() (destination.Destination, bool) {
	witnessAt, _ := c.backup.Server.WitnessDestination() // checkPlaces reports the error
	return destination.FirstS3(c.backup.Server.BackupDestination(), witnessAt)
}

// checkFlags refuses flags that are empty or would have no effect.
func (c *initCommand) checkFlags(p *command.Program) error {
	f, o := p.Flags, &c.backup.Server
	for _, name := range []string{"backup-to", "witness", "ca", "datastore", "backup-identity-file", "standby-of"} {
		if f.Given(name) && f.Text(name) == "" { // an unset shell variable must not turn a protection off
			return command.UsageError("--%s must not be empty", name)
		}
	}
	if err := c.checkStandbyFlags(f); err != nil {
		return err
	}
	if err := c.source.complete(f); err != nil {
		return err
	}
	if err := c.checkPlaces(); err != nil {
		return err
	}
	_, inS3 := c.inS3()
	for _, rule := range []struct {
		flags  []string
		useful bool
		needs  string
	}{
		{resolve.BucketFlags, inS3 || c.source.backup().IsS3(), "a bucket in --backup-to, --witness or --from"},
		{[]string{"backup-s3-sse", "backup-s3-sse-kms-key-id"}, inS3, "a bucket in --backup-to or --witness"},
		{[]string{"backup-recipient", "backup-unencrypted"}, o.BackupTo != "", "--backup-to"},
		{[]string{"backup-identity-file"}, o.BackupTo != "" || c.source.restores, "--backup-to, or a backup as --from"},
		{[]string{"datastore-name", "datastore-password-file"}, o.Datastore != "", "--datastore"},
		{[]string{"empty"}, c.source.from == "", "a server without --from"},
		{[]string{"witness"}, o.Datastore == "" && !o.Relaxed(), "a server that can have members, which --datastore and --sync=relaxed rule out"},
	} {
		if name := f.FirstGiven(rule.flags...); name != "" && !rule.useful {
			return command.UsageError("--%s needs %s", name, rule.needs)
		}
	}
	for _, variable := range config.Variables("backup-recipient") {
		if keys := p.Getenv(variable); keys != "" && len(o.BackupRecipients) == 0 {
			o.BackupRecipients = []string{keys}
		}
	}
	if _, err := agekeys.Recipients(o.BackupRecipients); err != nil {
		return command.UsageError("--backup-recipient: %v", err)
	}
	if err := agekeys.CheckPath(o.BackupIdentityFile); err != nil {
		return command.AsUsage(err)
	}
	return nil
}

// checkPlaces refuses a --backup-to or a --witness that names no destination, and makes their directories absolute.
func (c *initCommand) checkPlaces() error {
	for _, name := range []*string{&c.backup.Server.BackupTo, &c.backup.Server.Witness} {
		d, err := destination.Parse(*name)
		if err == nil && d.Dir() != "" {
			if first, _, _ := strings.Cut(*name, "/"); strings.HasPrefix(first, "~") || strings.Contains(first, ":") {
				return command.UsageError("%q is not a directory on this machine: mount a share first, and give the full path", *name)
			}
			*name, err = filepath.Abs(*name)
		}
		if err != nil {
			return command.AsUsage(err)
		}
	}
	return nil
}

// plan makes the file of settings.
func (c *initCommand) plan(ctx context.Context) (err error) {
	o := &c.backup.Server
	if c.at.host == "" {
		host := defaultRouteAddress(c.p.Proc)
		if host == "" {
			host = loopback
			c.p.Note("This machine has no default route, so the server uses " + loopback + ", where no other machine can reach it. --address names another.")
		}
		if err := c.useOwnAddress(host); err != nil {
			return err
		}
	}
	c.describeMachine()
	if o.Datastore == "" && !o.Relaxed() {
		c.describeMember()
	}
	if o.Sync != "" && o.Sync != settings.SyncStrict {
		c.file.section("A crash may lose the last heartbeats and events of Kubernetes. No other machine can join.")
		c.file.set("sync", o.Sync)
	}
	if o.Datastore != "" {
		if err := c.describeDatastore(o); err != nil {
			return err
		}
	}
	c.file.section("Idle watches get a progress notification this often, as under kubeadm.")
	c.file.set("watch-progress-notify-interval", "5s")
	if o.Witness != "" {
		c.file.section("The witness lets one of two machines take over when the other fails.")
		c.file.set("witness", o.Witness)
	}
	if err := c.describeStandby(); err != nil {
		return err
	}
	if err := c.describeBackup(); err != nil {
		return err
	}
	if err := c.describeBucket(ctx); err != nil {
		return err
	}
	if err := c.planFounder(); err != nil {
		return err
	}
	if c.caFile != "" {
		if c.caFile, err = filepath.Abs(c.caFile); err != nil {
			return err
		}
		c.file.section("keelson init took the CA from " + strconv.Quote(c.caFile) + ".")
	}
	if c.source.from != "" {
		c.file.section("keelson init took the data from " + strconv.Quote(c.source.identity()) + ".")
	}
	if _, kept, found := strings.Cut(c.earlier.text, limitsHeading); found { // the source may be gone, and a run's text must not change
		c.file.lines = append(c.file.lines, fixed(limitsHeading+strings.TrimSuffix(kept, "\n")))
	}
	return c.loadSettings()
}

func (c *initCommand) planFounder() (err error) {
	c.founder = pki.Founder{Dir: c.place.PKIDir, Self: c.self, Machine: c.p.Machine}
	if c.caFile == "" {
		return nil
	}
	if c.founder.CA, err = pki.ReadCA(c.caFile); err != nil {
		return fmt.Errorf("--ca: %w", err)
	}
	return nil
}

func (c *initCommand) describeBackup() error {
	o := &c.backup.Server
	if o.BackupTo == "" {
		return nil
	}
	c.file.section("The continuous backup.")
	c.file.set("backup-to", o.BackupTo)
	c.file.set("backup-continuous", "5s")
	c.describeRetention()
	if len(o.BackupRecipients) > 0 && o.BackupIdentityFile == "" {
		c.p.Note("Without --backup-identity-file the server cannot decrypt its backup, so it will not restore it by itself.")
	} else {
		c.file.set("restore-if-empty", true)
	}
	if len(o.BackupRecipients) > 0 {
		c.file.set("backup-recipient", o.BackupRecipients)
	}
	if o.BackupUnencrypted {
		c.file.set("backup-unencrypted", true)
	}
	return c.setFile(config.BackupIdentity, o.BackupIdentityFile)
}

func (c *initCommand) describeBucket(ctx context.Context) (err error) {
	d, ok := c.inS3()
	if !ok {
		return nil
	}
	// A file that the caller names is used as it is, since it may name a role. But the service would read its default profile.
	if file := d.Access().S3.CredentialsFile; file != "" && c.p.Getenv("AWS_PROFILE") == "" {
		err = c.setFile(config.BucketCredentials, file)
	} else {
		err = c.useCallerKeys(ctx, d)
	}
	if err != nil {
		return err
	}
	s3 := d.WithGetenv(c.p.Getenv).Pinned().Access().S3
	if s3.HasLogin() {
		return command.UsageError("the bucket's endpoint takes no credentials: give them as --backup-s3-credentials-file")
	}
	for key, value := range s3.WithoutFiles().All() {
		c.file.set(key, value)
	}
	return c.setFile(config.BucketCA, s3.CAFile)
}

func (c *initCommand) write(ctx context.Context) error {
	unlock, err := c.lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	if err := c.writeDraft(); err != nil {
		return err
	}
	for _, p := range c.places() {
		dir := p.at.Dir()
		if dir == "" {
			continue
		}
		if err := c.place.MakeDir(dir); err != nil {
			return err
		}
		if p.witness { // the probe stays, and shows join that the share is mounted
			if err := c.service.act(func() error { return witness.Probe(ctx, witness.NewDir(dir)) }); err != nil {
				return fmt.Errorf("%v cannot be used: %w", p, err)
			}
		}
	}
	c.founder.HasStore = c.hasStore || c.restores || c.source.from != ""
	if err := c.founder.Found(ctx); err != nil {
		return err
	}
	if c.source.from != "" {
		if err := c.copyData(ctx); err != nil {
			return fmt.Errorf("--from: %w\nThe server cannot start until the same command has finished", err)
		}
	}
	return c.commit()
}

func (c *initCommand) ending() ending {
	e := ending{result: c.result(), voters: 1, oldStore: c.keepsOldStore()}
	e.before = fmt.Sprintf("The server %s is set up. Clients reach it at %s.\n", c.self.Name, c.self.ClientURL)
	if c.restores {
		e.before += "Its data comes from " + c.backupPlace().String() + ".\n"
	}
	if c.founder.ReplaceCA || c.earlier.lost && c.founder.CA == nil {
		e.before += "The store has a new CA. Each client needs a new certificate, and the new ca.crt.\n"
	}
	if c.opts.StandbyOf != "" {
		e.before += "It is a standby of " + human.Escape(c.opts.StandbyOf) + ", and forwards its clients' requests there.\n"
	}
	var b strings.Builder
	b.WriteString("\nKeep a copy of these files on another machine:\n")
	keep := func(path, why string) {
		e.Keep = append(e.Keep, path)
		fmt.Fprintf(&b, "  %s\n      %s\n", human.Escape(path), why)
	}
	keep(filepath.Join(c.place.PKIDir, config.PKISignerFile), "The CA, which is secret. With it, the clients still work after all machines are lost.")
	if path := c.opts.BackupIdentityFile; path != "" {
		keep(c.finalPath(path), "The backup's secret key. Nobody can restore without it.")
	}
	keep(c.place.ConfigFile, "The settings.")
	if len(c.opts.BackupRecipients) > 0 && c.opts.BackupIdentityFile == "" {
		b.WriteString("Keep the secret key of --backup-recipient too. Nobody can restore without it.\n")
	}
	if !c.backupPlace().at.IsSet() {
		b.WriteString("The server has no backup, because --backup-to was not given.\n")
	}
	next := func(why string, words ...string) {
		fmt.Fprintf(&b, "\n%s:\n  %s\n", why, remedy.Keelson(c.place.Dir(), words...))
	}
	next("To make a certificate for a client", "cert", "issue", "NAME", "--out", "DIR")
	switch {
	case c.opts.Datastore != "":
		b.WriteString("\nTo add a server, copy ca-and-key.pem to its machine. Run keelson init there with the same flags for the database, and --ca FILE.\n")
		if c.opts.StandbyOf != "" {
			b.WriteString("Until the cutover, give it the same flags for the standby too.\n")
		}
	case c.self.PeerURL != "":
		next("To add a machine", "member", "invite")
	}
	if c.opts.StandbyOf != "" {
		b.WriteString("\nWhen all machines are there and the copy is complete, point each client at the standby. A client must never list both stores.\n")
		where := "--local"
		if !c.place.UnderSystemd { // the machine may have several servers
			where = "--endpoints URL --cacert FILE --cert FILE --key FILE"
		}
		b.WriteString("Then make the standby the owner:\n  keelson cutover " + where + "\n")
	}
	e.after = b.String()
	return e
}

// The code below has "keelson init --empty" on a machine that is set up, and whose server has lost its data.

// beginEmpty is for a command line without settings, which leaves keelson.yaml as it is.
func (c *initCommand) beginEmpty(ctx context.Context) error {
	switch allowed, err := c.allowEmpty(ctx); {
	case err != nil:
		return err
	case !allowed:
		return errors.New("the server has data, which is never overwritten. To delete its keys, see docs/set-up/systemd.md#begin-again-with-an-empty-store")
	}
	self := c.keys.Self()
	r := result{Changed: !c.dryRun, Name: self.Name, ClientURL: self.ClientURL, PeerURL: self.PeerURL, ConfigFile: c.place.ConfigFile, Settings: c.earlier.text}
	if c.dryRun {
		return c.p.Result(r, "The server has no data, and would be allowed to begin an empty store. Nothing was changed.")
	}
	return c.p.Result(r, "The server may now begin an empty store. It still waits if it finds a backup, or a member with data: see keelson status --local.")
}

// allowEmpty gives the permission to a server that has no data. It reports whether the server has none.
func (c *initCommand) allowEmpty(ctx context.Context) (hasNone bool, _ error) {
	opts, err := c.launch.Options()
	if err != nil {
		return false, err
	}
	if has, err := (restore.Target{Flags: &opts}).HasData(ctx); has || err != nil {
		return false, err
	}
	if c.dryRun {
		return true, nil
	}
	return true, pki.AllowBeginning(c.place.PKIDir)
}
