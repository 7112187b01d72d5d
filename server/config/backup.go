package config

import (
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/backup/agekeys"
	"github.com/keelson-io/keelson/internal/backup/destination"
)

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
	writes := scheduled || continuous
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
		{backupSSE, o.BackupS3SSE != "", writes || o.witnessInS3(), writers},
		{backupKMSKey, o.BackupS3SSEKMSKeyID != "", writes || o.witnessInS3(), writers},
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
	case o.BackupS3SSE != "" && o.BackupS3SSE != sseS3 && o.BackupS3SSE != sseKMS:
		return fmt.Errorf("--backup-s3-sse must be %s or %s: %q", sseS3, sseKMS, o.BackupS3SSE)
	case o.BackupS3SSEKMSKeyID != "" && o.BackupS3SSE != sseKMS:
		return errors.New("--backup-s3-sse-kms-key-id needs --backup-s3-sse=" + sseKMS)
	case o.BackupS3SSE != "" && !o.usesS3():
		return errors.New("--backup-s3-sse is given without a bucket in --backup-to: --backup-recipient encrypts backups in a directory")
	}
	return nil
}

// usesS3 reports whether the backups or the witness are in a bucket of S3.
func (o *Options) usesS3() bool { return o.BackupDestination().IsS3() || o.witnessInS3() }

// backupAdvice warns of options that are valid, but are probably a mistake.
func (o *Options) backupAdvice() (warnings []Warning) {
	if !o.usesS3() {
		for name := range o.BucketAccess().S3.ForReading().All() { // validateSSE refuses the others
			warnings = append(warnings, Warning{name, "has no effect without a bucket in --backup-to"})
		}
	}
	if dir := o.BackupDestination().Dir(); dir != "" && o.Datastore == "" && within(o.DataDir, dir) {
		warnings = append(warnings, Warning{backupTo, "the backups are in the data directory, and would be lost with it: use another disk"})
	}
	if (o.RestoreIfEmpty || o.BackupContinuous != 0) && o.BackupIdentityFile != "" && len(o.BackupRecipients) == 0 && !o.BackupUnencrypted && (o.BackupContinuous != 0 || o.BackupSchedule != "") {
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
