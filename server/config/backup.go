package config

import "errors"

// validateBackups rejects incomplete backup options. The schedule and the directory are checked later, on first use.
func (o *Options) validateBackups() error {
	if o.BackupSchedule == "" {
		for _, f := range []struct {
			name  string
			given bool
		}{
			{"backup-dir", o.BackupDir != ""}, {"backup-s3-bucket", o.BackupS3Bucket != ""},
			{"backup-keep", o.BackupKeep != 0}, {"backup-keep-for", o.BackupKeepFor != 0},
		} {
			if f.given {
				return errors.New("--" + f.name + " is given without --backup-schedule")
			}
		}
		return nil
	}
	if o.BackupDir == "" && o.BackupS3Bucket == "" {
		return errors.New("--backup-schedule needs a place for the backups: --backup-dir or --backup-s3-bucket")
	}
	return o.ValidateBackupTarget()
}

// ValidateBackupTarget checks that exactly one backup target is set and that the retention limits are valid.
// Validate calls it if a backup schedule is set.
func (o *Options) ValidateBackupTarget() error {
	switch {
	case o.BackupDir == "" && o.BackupS3Bucket == "":
		return errors.New("backups need a place: --backup-dir or --backup-s3-bucket")
	case o.BackupDir != "" && o.BackupS3Bucket != "":
		return errors.New("--backup-dir and --backup-s3-bucket cannot be used together")
	case o.BackupKeep < 0:
		return errors.New("--backup-keep must not be negative")
	case o.BackupKeepFor < 0:
		return errors.New("--backup-keep-for must not be negative")
	}
	return nil
}
