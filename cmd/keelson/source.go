package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/restore"
	"github.com/keelson-io/keelson/server/config"
)

// source is the continuous backup that a command reads. Reading it creates nothing in the place.
type source struct {
	flags    *flags
	opts     *config.Options // only the place, BackupIdentityFile and BackupStore are used
	timeline string
	place    archive.Objects // nil until the place is opened
}

var (
	// s3Access are the flags that say how to reach a bucket. An s3:// snapshot needs them too.
	s3Access    = []string{"backup-s3-endpoint", "backup-s3-region", "backup-s3-addressing", "backup-s3-credentials-file", "backup-s3-trusted-ca-file"}
	sourceFlags = append([]string{"backup-dir", "backup-s3-bucket", "backup-s3-prefix", "backup-identity-file", "backup-store", "timeline"}, s3Access...)
)

// definePlace defines the flags that name a directory or a bucket.
func definePlace(f *flags, o *config.Options) *source {
	f.server("--backup-dir DIR", "the directory for backups", &o.BackupDir)
	f.server("--backup-s3-bucket NAME", "the bucket for backups. --backup-s3-endpoint, -region,", &o.BackupS3Bucket)
	f.own("", "-prefix, -addressing, -credentials-file and -trusted-ca-file are as for the server")
	f.server("--backup-s3-endpoint --backup-s3-prefix", "", &o.BackupS3Endpoint, &o.BackupS3Prefix)
	defineS3(f, o)
	return &source{flags: f, opts: o}
}

// defineS3 defines the flags for the S3 region, addressing, credentials file and CA file. They are the same as the server's flags.
func defineS3(f *flags, o *config.Options) {
	f.server("--backup-s3-region --backup-s3-credentials-file --backup-s3-trusted-ca-file", "", &o.BackupS3Region, &o.BackupS3CredentialsFile, &o.BackupS3CAFile)
	f.server("--backup-s3-addressing", "", &o.BackupS3Addressing)
}

// defineSource defines the flags that name a continuous backup.
func defineSource(f *flags, o *config.Options) *source {
	s := definePlace(f, o)
	s.define("the timeline; the newest that has the moment if not given")
	return s
}

// define defines the flags that name a backup within the place. The argument is the help of --timeline.
func (s *source) define(timeline string) {
	s.flags.server("--backup-identity-file FILE", "the file with the age key that decrypts the backup", &s.opts.BackupIdentityFile)
	s.flags.server("--backup-store ID", "the store, if the place has several. keelson backup list shows them", &s.opts.BackupStore)
	s.flags.own("--timeline ID", timeline, &s.timeline)
}

// given reports whether the command line names a place. A variable does not count: it may be meant for the server.
func (s *source) given() bool {
	return s.flags.given("backup-dir") || s.flags.given("backup-s3-bucket")
}

// require returns a usage error unless the flags and variables name exactly one place.
func (s *source) require() error {
	o := s.opts
	switch dir, bucket := "backup-dir", "backup-s3-bucket"; {
	case o.BackupDir == "" || o.BackupS3Bucket == "":
	case s.flags.overrides(dir, bucket):
		o.BackupS3Bucket = ""
		if !s.flags.given("backup-s3-sse") && !s.flags.given("backup-s3-sse-kms-key-id") {
			o.BackupS3SSE, o.BackupS3SSEKMSKeyID = "", ""
		}
	case s.flags.overrides(bucket, dir):
		o.BackupDir = ""
	}
	if err := o.ValidateBackupTarget(); err != nil {
		return errUsage{err}
	}
	for _, name := range sourceFlags {
		if strings.HasPrefix(name, "backup-s3-") && o.BackupS3Bucket == "" && s.flags.given(name) {
			s.flags.program.warn("--"+name, "has no effect without --backup-s3-bucket") // releases have accepted it
		}
	}
	return nil
}

// refuse is for a run that reads no continuous backup. It returns a usage error if a flag of the source would be ignored.
// The arguments are the flags that the caller uses. "backup-s3-*" stands for s3Access.
func (s *source) refuse(allowed ...string) error {
	if slices.Contains(allowed, "backup-s3-*") {
		allowed = slices.Concat(allowed, s3Access)
	}
	for _, name := range sourceFlags {
		switch {
		case !s.flags.given(name), slices.Contains(allowed, name):
		case s.given():
			return usageError("--%s names a continuous backup, but another flag names another source: give only one", name)
		default:
			return usageError("--%s is for a continuous backup: give --backup-dir or --backup-s3-bucket too", name)
		}
	}
	return nil
}

// flagForPath returns the flag that an argument lacks if it names a backup, or "".
func flagForPath(arg string) string {
	switch info, err := os.Stat(arg); {
	case err != nil:
		return ""
	case info.IsDir():
		return "--backup-dir"
	}
	return "--snapshot"
}

// objects opens the place.
func (s *source) objects(p *program) (archive.Objects, error) {
	switch {
	case s.place != nil:
	case s.opts.BackupDir != "":
		s.place = backup.NewReadDir(s.opts.BackupDir)
	default:
		bucket, err := p.openBucket(*s.opts)
		if err != nil {
			return nil, err
		}
		s.place = bucket
	}
	return s.place, nil
}

func (s *source) String() string { return s.place.String() }

// identities reads the keys. It returns nil without --backup-identity-file.
func (s *source) identities() ([]age.Identity, error) {
	return s.flags.program.identities(s.opts.BackupIdentityFile)
}

// catalog lists the place.
func (s *source) catalog(ctx context.Context, p *program) (*archive.Catalog, error) {
	place, err := s.objects(p)
	if err != nil {
		return nil, err
	}
	return archive.List(ctx, place)
}

// store lists the place, and chooses the store.
func (s *source) store(ctx context.Context, p *program) (*archive.Store, error) {
	c, err := s.catalog(ctx, p)
	if err != nil {
		return nil, err
	}
	st, err := c.Choose(s.opts.BackupStore)
	return st, s.explain(err)
}

// view opens a moment of a store, and prints the notes. It takes the keys and the timeline from the flags.
func (s *source) view(ctx context.Context, p *program, st *archive.Store, o archive.OpenOptions) (v *archive.View, err error) {
	if o.Identities, err = s.identities(); err != nil {
		return nil, err
	}
	if s.timeline != "" {
		o.At.Timeline = s.timeline
	}
	if v, err = st.Open(ctx, o); err != nil {
		return nil, s.explain(err)
	}
	for _, note := range v.Notes {
		fmt.Fprintln(p.stderr, escapeControls(note))
	}
	return v, nil
}

// open opens a moment of the chosen store. The caller must close the View.
func (s *source) open(ctx context.Context, p *program, o archive.OpenOptions) (*archive.View, error) {
	st, err := s.store(ctx, p)
	if err != nil {
		return nil, err
	}
	return s.view(ctx, p, st, o)
}

// explain adds the remedy to an error of package archive. It adds it only once.
func (s *source) explain(err error) error {
	if remedy := s.remedy(err); remedy != "" && !strings.Contains(err.Error(), remedy) {
		return fmt.Errorf("%w. %s", err, remedy)
	}
	return err
}

func (s *source) remedy(err error) string {
	notWhole, _ := errors.AsType[*archive.NotWholeError](err)
	bad, _ := errors.AsType[*archive.BadObjectError](err)
	newer, _ := errors.AsType[*restore.NewerSnapshotError](err)
	switch {
	case newer != nil:
		return fmt.Sprintf("Restore the snapshot with keelson snapshot restore, or accept the loss with --timeline %s", newer.Timeline.ID)
	case errors.As(err, new(*archive.BuriedError)):
		return "Choose one with --timeline ID: the writes that only the others have are then lost. keelson at --timeline ID shows each"
	case errors.Is(err, archive.ErrNoBackup) && s.opts.BackupStore != "":
		return "Check --backup-store and the place. keelson backup list shows what is there"
	case errors.Is(err, archive.ErrNoBackup):
		return "Give the --backup-dir, or the bucket and the --backup-s3-prefix, of the server with --backup-continuous: that place has " +
			"the folder continuous. keelson backup list shows what is there, snapshots included"
	case errors.Is(err, archive.ErrSeveralStores):
		return "Choose one with --backup-store ID"
	case errors.Is(err, archive.ErrContested), errors.Is(err, archive.ErrNoTimeline):
		return "Choose one with --timeline ID. keelson backup list shows them"
	case errors.Is(err, archive.ErrNoIdentity):
		return "Give the file with the secret key as --backup-identity-file"
	case errors.Is(err, archive.ErrWrongKey):
		return "--backup-identity-file must have the secret key of a --backup-recipient of that time. It may hold several keys"
	case notWhole != nil && len(notWhole.Nearest) > 0, bad != nil && bad.Whole.Revision > 0:
		return "Ask for a moment by its revision. keelson backup list shows what can be restored"
	case bad != nil:
		return "keelson backup verify shows what can still be restored"
	}
	return ""
}
