package process

import (
	"errors"
	"os"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/agekeys"
	"github.com/keelson-io/keelson/internal/backup/archive/ship"
	"github.com/keelson-io/keelson/internal/damage/heal"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// healingOptions translates the flags for the healer. The argument is nil without a continuous backup.
func (a *assembly) healingOptions(continuous *ship.Options) heal.Options {
	f := &a.opts
	o := heal.Options{Encrypted: len(f.BackupRecipients) > 0}
	if continuous != nil {
		o.Place = continuous.Place
		o.Identities = func() ([]age.Identity, error) { return rereadIdentities(f.BackupIdentityFile) }
	}
	if continuous != nil || a.schedule != nil {
		o.SourceFlags = f.BackupDestination().ReadFlags()
	}
	if note, ok := a.log.(heal.Note); ok {
		o.Note = note
	} else if hasFiles(f) {
		o.Note = heal.File(datadir.Suspects.In(f.DataDir))
	}
	return o
}

// rereadIdentities returns no keys for a pipe, which the start has emptied.
func rereadIdentities(file string) ([]age.Identity, error) {
	if info, err := os.Stat(file); err == nil && !info.Mode().IsRegular() {
		return nil, nil
	}
	return agekeys.Identities(file)
}

// checkHealingKey refuses a wrong key at the start, and not only on the day of the damage. --restore-if-empty has its own check.
func (a *assembly) checkHealingKey() error {
	f := &a.opts
	if f.BackupIdentityFile == "" || f.BackupContinuous == 0 || f.RestoreIfEmpty {
		return nil
	}
	keys, err := rereadIdentities(f.BackupIdentityFile)
	if err != nil {
		return err
	}
	if keys == nil {
		return errors.New("--backup-identity-file must be a regular file: the server reads it when it meets damage")
	}
	return agekeys.CheckPair(keys, f.BackupRecipients)
}
