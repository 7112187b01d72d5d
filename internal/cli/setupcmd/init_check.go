package setupcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/agekeys"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// check changes nothing.
func (c *initCommand) check(ctx context.Context) (err error) {
	if text := c.file.text(c.place.SettingsDir); c.earlier.exists && c.earlier.text != text {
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
	err := c.listBackups(ctx, func(ctx context.Context, _ backup.Target, catalog *archive.Catalog) error {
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
