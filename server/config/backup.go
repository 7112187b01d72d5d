package config

import (
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/destination"
)

// Backup has the flags that say where backups are kept, when they are made, and whether a start restores them.
type Backup struct {
	// BackupTo is a directory or s3://BUCKET/PREFIX. Options.BackupDestination parses it.
	BackupTo string `json:"backup-to"`
	// BackupS3 says how a bucket is reached, for the backups and for the witness.
	BackupS3 destination.S3Settings
	// BackupContinuous turns the continuous backup on. It is the longest wait before a change is uploaded; 0 means off.
	BackupContinuous time.Duration `json:"backup-continuous"`
	// BackupSchedule is a crontab(5) schedule; empty means no scheduled backups.
	BackupSchedule string `json:"backup-schedule"`
	// BackupKeep is how many of the newest backups to keep. Backups up to the age BackupKeepFor are kept too.
	// If both fields are 0, no backup is deleted.
	BackupKeep    int           `json:"backup-keep"`
	BackupKeepFor time.Duration `json:"backup-keep-for"`
	// BackupRecipients are the public keys of age that backups are encrypted to. An element may have several, separated by commas.
	BackupRecipients []string `json:"backup-recipient"`
	// BackupUnencrypted allows plain backups in a place whose newest backup is encrypted.
	BackupUnencrypted bool `json:"backup-unencrypted"`
	// BackupIdentityFile names a file with the secret keys of age that open encrypted backups.
	BackupIdentityFile string `json:"backup-identity-file"`
	// RestoreIfEmpty makes a server without data restore the continuous backup at its start.
	RestoreIfEmpty bool `json:"restore-if-empty"`
	// BackupStore is the ID of the store to restore, if the directory or bucket has the continuous backups of several.
	BackupStore string `json:"backup-store"`
}

// MakesBackups reports whether either kind of backup is on.
func (b *Backup) MakesBackups() bool { return b.BackupContinuous != 0 || b.BackupSchedule != "" }

// EncryptionUndecided reports whether the flags neither give a recipient nor allow plain backups. Backups are then plain, but are
// refused if the earlier ones are encrypted.
func (b *Backup) EncryptionUndecided() bool {
	return len(b.BackupRecipients) == 0 && !b.BackupUnencrypted
}

// BackupDestination returns the directory or the bucket of the backups, if there is one.
func (o *Options) BackupDestination() destination.Destination {
	d, _ := destination.Parse(o.BackupTo) // Validate reports the error
	return d.With(o.BucketAccess())
}

// WitnessDestination returns the directory or the bucket of the witness, if there is one. Validate reports the error too.
func (o *Options) WitnessDestination() (destination.Destination, error) {
	d, err := destination.Parse(o.Witness)
	return d.With(o.BucketAccess()), err
}

// BucketAccess returns the options that say how to reach a bucket, for the backups and for the witness.
func (o *Options) BucketAccess() destination.Access {
	return destination.Access{Machine: o.Machine, S3: o.BackupS3}
}

const (
	minContinuous, maxContinuous = 10 * time.Millisecond, time.Hour

	sseS3, sseKMS = "AES256", "aws:kms"
)

// validateBackups rejects incomplete backup options, and those that would have no effect. The schedule, the directory and the
// identity file are checked later, on first use.
func (o *Options) validateBackups() error {
	if c := o.BackupContinuous; c != 0 && (c < minContinuous || c > maxContinuous) {
		return fmt.Errorf("--backup-continuous must be 0, or from 10ms to 1h, such as 5s: %v", c)
	}
	const writers, users = "--backup-schedule or --backup-continuous", "--backup-schedule, --backup-continuous or --restore-if-empty"
	scheduled, continuous := o.BackupSchedule != "", o.BackupContinuous != 0
	writes := o.MakesBackups()
	uses := writes || o.RestoreIfEmpty
	for _, f := range []struct {
		name          string
		given, useful bool
		needs         string
	}{
		{backupTo, o.BackupTo != "", uses, users},
		{"backup-keep", o.BackupKeep != 0, scheduled, "--backup-schedule: it counts scheduled snapshots. --backup-keep-for limits a continuous backup"},
		{"backup-keep-for", o.BackupKeepFor != 0, writes, writers},
		{backupRecipient, len(o.BackupRecipients) > 0, writes, writers},
		{backupUnencrypted, o.BackupUnencrypted, writes, writers},
		{backupSSE, o.BackupS3.SSE != "", writes || o.witnessInS3(), writers},
		{backupKMSKey, o.BackupS3.SSEKMSKeyID != "", writes || o.witnessInS3(), writers},
		{backupIdentity, o.BackupIdentityFile != "", o.RestoreIfEmpty || continuous, "--restore-if-empty or --backup-continuous: a server needs the secret key only to restore or to heal. --backup-recipient encrypts"},
		{backupStore, o.BackupStore != "", o.RestoreIfEmpty, "--restore-if-empty: it chooses the store to restore"},
	} {
		if f.given && !f.useful {
			return errors.New("--" + f.name + " is given without " + f.needs)
		}
	}
	const needsPlace = " needs a destination for the backups: --backup-to DIR, or --backup-to s3://BUCKET/PREFIX"
	switch placed := o.BackupTo != ""; {
	case !uses:
		return nil
	case !placed && scheduled:
		return errors.New("--" + backupSchedule + needsPlace)
	case !placed && continuous:
		return errors.New("--" + backupContinuous + needsPlace)
	case !placed:
		return errors.New("--" + restoreIfEmpty + needsPlace)
	case o.BackupUnencrypted && len(o.BackupRecipients) > 0:
		return errors.New("--backup-unencrypted and --backup-recipient exclude each other")
	case o.RestoreIfEmpty && len(o.BackupRecipients) > 0 && o.BackupIdentityFile == "":
		return errors.New("--restore-if-empty needs --backup-identity-file, because --backup-recipient encrypts the backups")
	}
	return o.ValidateBackupTarget()
}

// ValidateBackupTarget checks the destination of the backups, and the options for retention and encryption.
// Validate calls it if the server makes or restores backups.
func (o *Options) ValidateBackupTarget() error {
	switch d, err := destination.Parse(o.BackupTo); {
	case err != nil:
		return err
	case !d.IsSet():
		return errors.New("backups need a destination: --backup-to DIR, or --backup-to s3://BUCKET/PREFIX")
	case o.BackupKeep < 0:
		return errors.New("--backup-keep must not be negative")
	case o.BackupKeepFor < 0:
		return errors.New("--backup-keep-for must not be negative")
	}
	if err := o.validateSSE(); err != nil {
		return err
	}
	if _, err := agekeys.Recipients(o.BackupRecipients); err != nil {
		return err
	}
	return agekeys.CheckPath(o.BackupIdentityFile)
}

func (o *Options) validateSSE() error {
	switch {
	case o.BackupS3.SSE != "" && o.BackupS3.SSE != sseS3 && o.BackupS3.SSE != sseKMS:
		return fmt.Errorf("--backup-s3-sse must be %s or %s: %q", sseS3, sseKMS, o.BackupS3.SSE)
	case o.BackupS3.SSEKMSKeyID != "" && o.BackupS3.SSE != sseKMS:
		return errors.New("--backup-s3-sse-kms-key-id needs --backup-s3-sse=" + sseKMS)
	case o.BackupS3.SSE != "" && !o.usesS3():
		return errors.New("--backup-s3-sse is given without a bucket in --backup-to: --backup-recipient encrypts backups in a directory")
	}
	return nil
}

// usesS3 reports whether the backups or the witness are in a bucket of S3.
func (o *Options) usesS3() bool { return o.BackupDestination().IsS3() || o.witnessInS3() }

// backupAdvice warns of options that are valid, but are probably a mistake.
func (o *Options) backupAdvice() (warnings []Warning) {
	if !o.usesS3() {
		for name := range o.BackupS3.ForReading().All() { // validateSSE refuses the others
			warnings = append(warnings, Warning{name, "has no effect without a bucket in --backup-to"})
		}
	}
	if dir := o.BackupDestination().Dir(); dir != "" && o.Datastore == "" && within(o.DataDir, dir) {
		warnings = append(warnings, Warning{backupTo, "the backups are in the data directory, and would be lost with it: use another disk"})
	}
	decrypts := o.BackupIdentityFile != "" && (o.RestoreIfEmpty || o.BackupContinuous != 0)
	if decrypts && o.MakesBackups() && o.EncryptionUndecided() {
		warnings = append(warnings, Warning{backupIdentity, "new backups are not encrypted: the identity file only decrypts. Add --backup-recipient"})
	}
	return warnings
}

// within reports whether path is dir or lies below it. It does not follow links, because the path's disk may hang.
func within(dir, path string) bool {
	dir, errDir := filepath.Abs(dir)
	path, errPath := filepath.Abs(path)
	below, err := filepath.Rel(dir, path)
	return errors.Join(errDir, errPath, err) == nil && filepath.IsLocal(below)
}

// recipients is the flag.Value of --backup-recipient. Each use of the flag adds a value.
// Set accepts anything, because package flag would print a refused value, which may be a secret key.
type recipients struct{ list *[]string }

func (v recipients) String() string {
	if text := words(v).String(); !agekeys.HasSecret(text) {
		return text
	}
	return "(not shown)"
}

func (v recipients) Set(value string) error {
	*v.list = append(*v.list, value)
	return nil
}

// recipientsToList lets a configuration file give the recipients as one text, as well as in a list.
func (doc document) recipientsToList() {
	for key, raw := range doc {
		var text *string
		if strings.EqualFold(key, backupRecipient) && json.Unmarshal(raw, &text) == nil && text != nil {
			doc[key] = fmt.Appendf(nil, "[%s]", raw)
		}
	}
}
