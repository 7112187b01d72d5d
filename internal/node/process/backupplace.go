package process

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/agekeys"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// backupPlace is the directory or bucket that the flags name for backups.
type backupPlace struct {
	destination.Destination
	// storeDirs hold the server's live data.
	storeDirs []string
}

// openTarget returns the directory or bucket for backups. It does not access it. It may hang or be unmounted, and that must not delay
// the server's start.
func (p backupPlace) openTarget() (backup.Target, error) { return p.OpenTarget(p.storeDirs...) }

// listSnapshots lists the scheduled backups in the place's target. Call archive.List first: it finds the parent directory, and a
// missing directory is then an empty one.
func (p backupPlace) listSnapshots(ctx context.Context, target backup.Target) ([]backup.Backup, error) {
	snapshots, err := target.List(ctx)
	if !p.InBucket() && errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	return snapshots, err
}

// explainUnlisted explains a failed listing of the other kind of backup. The first backup of one kind takes its encryption from the other
// kind, and all later ones follow it. So it waits for that listing, also if the credentials are good for only one kind.
func explainUnlisted(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("without the setting backup-recipient or backup-unencrypted, the first backup must see whether the others are encrypted: %w", err)
}

func snapshotsEncrypted(ctx context.Context, target backup.Target) (bool, error) {
	all, err := source.Snapshots(ctx, target)
	return backup.LastEncrypted(all, 0), explainUnlisted(err)
}

// auditSettings returns what the promise of a restore needs to know of the flags.
func (p backupPlace) auditSettings(remedies audit.Remedies, identityFile string, recipients []string) audit.Settings {
	return audit.Settings{Dir: p.Dir(), DataDirs: p.storeDirs, Remedies: remedies, KeyFile: absoluteIfSet(identityFile), CheckKey: func() error {
		keys, err := rereadIdentities(identityFile)
		if len(keys) == 0 {
			return err
		}
		return agekeys.CheckPair(keys, recipients)
	}}
}

// diskCheck returns the check for backup_unmounted and backup_same_disk.
func (p backupPlace) diskCheck(remedies audit.Remedies) condition.Check {
	return (&audit.Disk{Dir: p.Dir(), DataDirs: p.storeDirs, Elsewhere: remedies.Elsewhere}).Check()
}
