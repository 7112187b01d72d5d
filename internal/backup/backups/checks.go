package backups

import (
	"context"

	"github.com/keelson-io/keelson/internal/backup/agekeys"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/config"
)

// This file sets up the checks of package audit, which tell keelson status whether the backups could be restored.

// DiskCheck returns the check for backup_unmounted and backup_same_disk.
func DiskCheck(flags *config.Options, remedies *restore.Remedies) condition.Check {
	return (&audit.Disk{Dir: flags.BackupDestination().Dir(), DataDirs: dataDirs(flags), Elsewhere: remedies.Elsewhere}).Check()
}

// SpareProof tests whether a spare could continue the backups if it became the leader. A spare has no store to attach them to.
func (b *Set) SpareProof() condition.Proof {
	if !b.flags.MakesBackups() {
		return condition.Always(condition.NotSetUp, "")
	}
	target, err := Open(b.flags)
	if err != nil {
		return condition.Always(condition.NotShown, "")
	}
	spare := audit.Spare{Settings: b.auditSettings(), Place: target, Continuous: b.continuous != nil}
	disk := DiskCheck(b.flags, b.remedies)
	return func(ctx context.Context, effort condition.Effort) condition.Evidence {
		if found := disk(ctx); len(found) > 0 && found[0].Name == condition.BackupUnmounted {
			return condition.KeptUnless(found...)
		}
		return spare.Prove(ctx, effort)
	}
}

func (b *Set) auditSettings() audit.Settings {
	f := b.flags
	s := audit.Settings{
		Dir: f.BackupDestination().Dir(), DataDirs: dataDirs(f), Keyless: f.EncryptionUndecided(), CheckKey: b.checkKey, Remedies: b.remedies,
	}
	if f.BackupIdentityFile != "" {
		s.KeyFile = restore.Absolute(f.BackupIdentityFile)
	}
	return s
}

// checkKey returns an error if the server has a secret key that does not open its backups.
func (b *Set) checkKey() error {
	keys, err := agekeys.Reread(b.flags.BackupIdentityFile)
	if len(keys) == 0 {
		return err
	}
	return agekeys.CheckPair(keys, b.flags.BackupRecipients)
}

func (b *Set) auditOptions(s *store.Store) audit.Options {
	return audit.Options{
		Settings: b.auditSettings(), Store: s.Data, InCharge: s.Group.InCharge, Tenure: s.Tenure, Now: b.flags.Machine.Now,
		Conditions: s.Options().Conditions,
	}
}

func restoreProof(subject string, proof condition.Proof) []store.Prover {
	return []store.Prover{{Promise: condition.Restore, Subject: subject, Run: proof}}
}
