package setupcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"path/filepath"
	"strings"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/migrate"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
)

// check changes nothing.
func (c *initCommand) check(ctx context.Context) (err error) {
	if text := c.file.text(c.place.SettingsDir); c.earlier.exists && !c.earlier.lost && c.earlier.text != text {
		return c.refuseOther(ctx, text)
	}
	if err := c.checkSecrets(); err != nil || c.earlier.finished {
		return err
	}
	if c.earlier.enrolled && !c.earlier.exists {
		return fmt.Errorf("%s has the keys of an earlier server, and its settings are gone: put %s back. %s", c.place.PKIDir, c.place.ConfigFile, c.fromScratch(ctx))
	}
	if err := c.checkMachine(ctx); err != nil {
		return err
	}
	if c.hasStore, err = c.checkStore(ctx); err != nil {
		return err
	}
	if err := c.checkLostCA(ctx); err != nil {
		return err
	}
	if err := c.founder.Check(ctx); err != nil {
		return err
	}
	if err := c.checkKey(); err != nil {
		return err
	}
	checkPlace := c.checkPlace
	if c.founder.Existing != nil && !c.founder.ReplaceCA { // other servers share those places
		checkPlace = c.checkShared
	}
	for _, p := range c.places() {
		if err := checkPlace(ctx, p); err != nil {
			return err
		}
	}
	c.warnOfBackupDisk()
	if err := c.checkCA(ctx); err != nil {
		return err
	}
	switch {
	case c.opts.StandbyOf != "":
		return c.checkStandby(ctx, c.hasStore)
	case c.source.from != "" && !c.copied:
		if err := c.checkSource(ctx); err != nil {
			return fmt.Errorf("--from: %w", err)
		}
	case c.source.from == "" && !c.hasStore:
		return c.checkEmptyStart(ctx)
	}
	return nil
}

// checkStore refuses data that are in the way. It reports whether the server will share a store in Postgres.
func (c *initCommand) checkStore(ctx context.Context) (shares bool, err error) {
	if c.opts.Datastore != "" {
		if shares, c.founder.Existing, err = c.inspectDatastore(ctx); err != nil {
			return false, err
		}
	}
	if c.source.from != "" {
		if c.copied, err = c.hasCopy(ctx); err != nil || c.copied {
			return false, err
		}
		if shares {
			return false, errors.New("the database has a store already, which is never overwritten: leave --from out to serve that store, or give another --datastore-name")
		}
	}
	return shares, c.checkNoData(ctx, func(moved string) string {
		return "To keep that data in the new server, then add " + condition.Command("--from", moved) + " to this command"
	})
}

// checkKey proves that the server can decrypt its own backup.
func (c *initCommand) checkKey() error {
	keys, err := agekeys.Identities(c.opts.BackupIdentityFile)
	if err != nil || len(keys) == 0 {
		return err
	}
	return agekeys.CheckPair(keys, c.opts.BackupRecipients)
}

// checkEmptyStart is for a server that gets no data from init. The clients of an earlier cluster would trust it, so a mistyped place or a
// share that is not mounted must not give them an empty store.
func (c *initCommand) checkEmptyStart(ctx context.Context) error {
	var missing []string
	if c.opts.Datastore != "" {
		missing = append(missing, "the database has no store named "+c.opts.DatastoreName)
	}
	if p := c.backupPlace(); !p.at.IsSet() {
		missing = append(missing, "--backup-to is not given")
	} else if found, err := c.hasBackup(ctx); err != nil {
		return err
	} else if found {
		return c.checkOldBackup(ctx)
	} else {
		missing = append(missing, p.at.String()+" holds no backup")
	}
	if c.empty || c.founder.CA == nil || !trust.IsOwnCA(c.founder.CA.Cert) {
		return nil
	}
	return fmt.Errorf("--ca belongs to an earlier cluster, whose clients would find an empty store here: %s. "+
		"Check the names, and that a share is mounted. To begin without data, add --empty", strings.Join(missing, ", and "))
}

// checkOldBackup is for a place that holds a backup. The server would restore it, which only --ca asks for.
func (c *initCommand) checkOldBackup(ctx context.Context) error {
	p := c.backupPlace()
	err := c.listBackups(ctx, func(ctx context.Context, _ destination.Target, catalog *archive.Catalog) error {
		for _, store := range catalog.Stores {
			mark, err := store.ReadMark(ctx)
			if err = cmp.Or(err, restore.CheckSilent(ctx, store, mark, c.p.Machine)); err != nil {
				return err
			}
			c.keepRetention(store)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if c.founder.CA == nil {
		return fmt.Errorf(`%s holds a backup already. If its cluster still runs, add this machine with keelson member invite and keelson join. If
all its machines are lost, add --ca with their ca-and-key.pem. Without that file, add %s and issue new certificates. For a new
store, give another destination as --backup-to`, p.at, condition.Command("--from", p.at.String()))
	}
	if c.empty {
		return fmt.Errorf("%s holds a backup, which the server would restore: leave --empty out, or give another destination as --backup-to", p.at)
	}
	if !c.opts.RestoreIfEmpty {
		return fmt.Errorf("%s holds a backup, which the server cannot restore without its secret key: add --backup-identity-file", p.at)
	}
	// The server's own restore reads only the continuous backup.
	o := c.backupOptions(p.at.String(), p.at.Access())
	o.Kind = source.Continuous
	content, err := c.previewRestore(ctx, o, restore.Request{})
	if err != nil {
		return fmt.Errorf("the server could not restore %v by itself: %w\nChoose what to restore with --from", p, err)
	}
	c.restores = true
	c.p.Note(fmt.Sprintf("The server will restore %v: %v. It first waits until the backup stops changing. %s", p, describeRestore(content), staysOff))
	return nil
}

// The code below has what follows from the CA of --ca.

// checkCA gives the founder the revocations in --backup-to and --from, and lets it judge the CA.
func (c *initCommand) checkCA(ctx context.Context) error {
	if c.founder.CA == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, placeTime)
	defer cancel()
	read := func(place destination.Target) error {
		found, err := pki.ReadExcerpts(ctx, place)
		c.founder.Excerpts = append(c.founder.Excerpts, found...)
		return err
	}
	if p := c.backupPlace(); !p.isMissing() {
		if err := c.openAsService(p, read); err != nil {
			return fmt.Errorf("the revoked certificates in %v cannot be read: %w", p, err)
		}
	}
	switch err := c.openSourcePlace(read); {
	case errors.Is(err, fs.ErrPermission): // the credentials may be good for only one snapshot
		c.p.Warn("--from", "certificates that the earlier cluster had revoked may be valid again: "+err.Error())
	case err != nil:
		return fmt.Errorf("--from: the revoked certificates cannot be read: %w", err)
	}
	warnings, err := c.founder.CheckCA(ctx)
	for _, text := range warnings {
		c.p.Warn("--ca", text)
	}
	return err
}

// openSourcePlace calls fn with the backup destination that --from is, or lies in. It does nothing for any other source.
func (c *initCommand) openSourcePlace(fn func(destination.Target) error) error {
	if c.source.from == "" {
		return nil
	}
	from, err := migrate.ParseSource(c.source.from)
	if err != nil || from.Kind != migrate.Backup && from.Kind != migrate.Snapshot {
		return err
	}
	place, err := source.OpenPlaceOf(source.Options{Name: from.Where, Access: c.sourceAccess(), Machine: c.p.Machine})
	if err != nil || place == nil {
		return err
	}
	return fn(place)
}

// certifiedAddress returns the address at which this machine reaches its server. That is the loopback address, unless the CA forbids it.
func (s *setup) certifiedAddress() address {
	near := s.at.fromHere()
	pair, err := pemfile.LoadKeyPair(filepath.Join(s.place.PKIDir, config.PKIServerFile), filepath.Join(s.place.PKIDir, config.PKIKeyFile))
	if err == nil && pair.Leaf.VerifyHostname(near.host) != nil {
		return s.at
	}
	return near
}

// The code below is for a store in Postgres whose machines and CA are all lost. init then creates a new CA, and evicts every
// recorded machine for good. That would lock a living cluster out, so it needs a database without a running server, and a confirmation.

const giveTheCA = "Copy " + config.PKISignerFile + " from one of its machines, and give that file as --ca"

// checkLostCA lets the founder replace the store's CA if none was given, and none of the store's servers runs.
func (c *initCommand) checkLostCA(ctx context.Context) error {
	if c.founder.Existing == nil || c.founder.CA != nil || c.earlier.enrolled {
		return nil
	}
	c.founder.ReplaceCA = true
	switch running, err := c.countServers(ctx); {
	case err != nil:
		return fmt.Errorf("the database cannot say which servers use it: %w", err)
	case running > 0:
		return fmt.Errorf("the store in this database has a CA already, and a server has used it within the last %v. %s", drivers.PresenceTTL, giveTheCA)
	}
	return nil
}

// countServers asks the database, which also knows the servers that this machine cannot reach.
func (s *setup) countServers(ctx context.Context) (n int, _ error) {
	ctx, cancel := context.WithTimeout(ctx, placeTime)
	defer cancel()
	err := s.service.act(func() error {
		log, err := datastore.OpenExisting(ctx, s.opts, slog.New(slog.DiscardHandler))
		if err != nil {
			return err
		}
		defer log.Close()
		alive, err := log.(drivers.Shared).Announce(ctx, drivers.Server{Leaving: true}) // that adds no server
		n = len(alive)
		return err
	})
	return n, err
}

// confirmLostCA says what a new CA means, and asks.
func (c *initCommand) confirmLostCA(ctx context.Context) error {
	c.p.Note(
		"The store in this database has a CA, but --ca was not given. None of its servers is running: "+trust.Names(c.founder.Existing.List())+".",
		"If one of those machines or a copy of "+config.PKISignerFile+" is left, give that file as --ca instead.",
		"Otherwise this command creates a new CA, and keeps all data. It evicts those machines for good, and each client needs a new certificate.")
	if c.dryRun || c.source.yes {
		return nil
	}
	if err := c.p.Confirm(ctx); err != nil {
		return err
	}
	return c.checkLostCA(ctx) // a server may have started while the question was open
}

// Many machines have the same host name. So a name that the operator has not typed must not evict a machine that is only restarting.

func (s *setup) named() bool { return s.p.Flags.Given("name") }

// mayReplace returns nil if the operator wants this machine to replace the silent one with its name. other describes that machine.
func (s *setup) mayReplace(ctx context.Context, other string) error {
	if s.named() {
		return nil
	}
	situation := fmt.Sprintf("the cluster has a machine with this machine's host name: %s. It does not respond, but may be down only for a moment", other)
	advice := fmt.Sprintf("To add this machine beside it, choose another name with --name. To replace it and evict it for good, give --name %s", s.self.Name)
	if s.dryRun || !s.p.CanAsk() {
		return errors.New(situation + ". " + advice)
	}
	fmt.Fprintf(s.p.Stderr, "warning: %s.\nThis machine would replace it, and evict it for good.\n", situation)
	if err := s.p.Confirm(ctx); err != nil {
		return fmt.Errorf("%w. %s", err, advice)
	}
	return nil
}

// checkReplacement is for a server on Postgres. The database does not say for how long another server has been down.
func (c *initCommand) checkReplacement(ctx context.Context) error {
	if c.founder.ReplaceCA {
		return c.confirmLostCA(ctx)
	}
	if c.founder.Existing == nil || c.earlier.enrolled {
		return nil
	}
	if old, replaces := c.founder.Existing.Named(c.self.Name); replaces {
		return c.mayReplace(ctx, old.Name+" at "+old.ForMachines())
	}
	return nil
}
