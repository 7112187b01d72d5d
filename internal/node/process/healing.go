package process

import (
	"errors"
	"slices"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/agekeys"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/damage/heal"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// healingOptions translates the flags for the healer.
func (a *assembly) healingOptions() heal.Options {
	f := &a.opts
	o := heal.Options{Encrypted: len(f.BackupRecipients) > 0}
	if place := a.backups.Continuous(); place != nil {
		o.Place = place
		o.Identities = func() ([]age.Identity, error) { return agekeys.Reread(f.BackupIdentityFile) }
	}
	if f.MakesBackups() {
		o.SourceFlags = f.BackupDestination().ReadFlags()
	}
	o.Rebuild = a.rebuildSteps(o.SourceFlags)
	if note, ok := a.log.(heal.Note); ok {
		o.Note = note
	} else if hasFiles(f) {
		o.Note = heal.File(datadir.Suspects.In(f.DataDir))
	}
	return o
}

// rebuildSteps returns the steps for damage outside of values. The flags lead to the backup, if there is one.
func (a *assembly) rebuildSteps(source []string) []remedy.Step {
	f := &a.opts
	switch {
	case a.hosted, !hasFiles(f) && source != nil:
		return a.remedies.Newest()
	case !hasFiles(f):
		return []remedy.Step{remedy.Tell("the database's administrator to recover it with its own tools").
			Noting("If you have a snapshot, keelson restore can make a new store from it instead")}
	}
	if source != nil && f.BackupIdentityFile != "" {
		source = append(slices.Clip(source), "--backup-identity-file="+restore.Absolute(f.BackupIdentityFile))
	}
	repair := slices.Concat([]string{"keelson", "repair"}, restore.DataFlags(f), source, []string{"--apply"})
	return []remedy.Step{
		remedy.Stop(), remedy.Run("repair its files", repair...).Noting("Without --apply, the command only lists what would be lost"), remedy.Start(),
	}
}

// checkHealingKey refuses a wrong key at the start, and not only on the day of the damage. --restore-if-empty has its own check.
func (a *assembly) checkHealingKey() error {
	f := &a.opts
	if f.BackupIdentityFile == "" || f.BackupContinuous == 0 || f.RestoreIfEmpty {
		return nil
	}
	keys, err := agekeys.Reread(f.BackupIdentityFile)
	if err != nil {
		return err
	}
	if keys == nil {
		return errors.New("--backup-identity-file must be a regular file: the server reads it when it meets damage")
	}
	return agekeys.CheckPair(keys, f.BackupRecipients)
}
