package config

import (
	"errors"

	"github.com/keelson-io/keelson/internal/backup/destination"
)

// This file converts the released options into a destination.Destination, and back. test/architecture lists the few other
// files that may read those fields.

// BackupDestination returns the directory or the bucket of the backups, if there is one.
func (o *Options) BackupDestination() destination.Destination {
	fields := destination.Fields{Dir: o.BackupDir, Bucket: o.BackupS3Bucket, Prefix: o.BackupS3Prefix, URL: o.BackupTo}
	return fields.Destination().With(o.BucketAccess())
}

// SetBackupDestination replaces the options that name the destination of the backups. It leaves those of BucketAccess alone.
func (o *Options) SetBackupDestination(d destination.Destination) {
	f := d.Fields()
	o.BackupDir, o.BackupS3Bucket, o.BackupS3Prefix, o.BackupTo = f.Dir, f.Bucket, f.Prefix, f.URL
}

// SetBackupPlace sets the directory, or the bucket and its prefix, from the value of --backup-to. They must be empty before.
func (o *Options) SetBackupPlace(place string) error {
	if o.BackupDir+o.BackupS3Bucket+o.BackupS3Prefix != "" {
		return errors.New("--backup-to cannot be used together with --backup-dir, --backup-s3-bucket or --backup-s3-prefix")
	}
	d, err := destination.Parse(place)
	if err == nil {
		o.SetBackupDestination(d)
	}
	return err
}

// WitnessDestination returns the directory or the bucket of the witness, if there is one. Validate reports the error too.
func (o *Options) WitnessDestination() (destination.Destination, error) {
	d, err := destination.Parse(o.Witness)
	return d.With(o.BucketAccess()), err
}

// BucketAccess returns the options that say how to reach a bucket, for the backups and for the witness.
func (o *Options) BucketAccess() destination.Access {
	return destination.Access{Machine: o.Machine, S3: destination.S3Settings{
		Endpoint: o.BackupS3Endpoint, Region: o.BackupS3Region, Addressing: o.BackupS3Addressing,
		CredentialsFile: o.BackupS3CredentialsFile, CAFile: o.BackupS3CAFile, SSE: o.BackupS3SSE, SSEKMSKeyID: o.BackupS3SSEKMSKeyID,
	}}
}

// SetS3Settings replaces the options of S3 that BucketAccess returns.
func (o *Options) SetS3Settings(s destination.S3Settings) {
	o.BackupS3Endpoint, o.BackupS3Region, o.BackupS3Addressing = s.Endpoint, s.Region, s.Addressing
	o.BackupS3CredentialsFile, o.BackupS3CAFile = s.CredentialsFile, s.CAFile
	o.BackupS3SSE, o.BackupS3SSEKMSKeyID = s.SSE, s.SSEKMSKeyID
}
