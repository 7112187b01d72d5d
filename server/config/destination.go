package config

import "github.com/keelson-io/keelson/internal/backup/destination"

// This file converts the options into a destination.Destination. test/architecture lists the few other files that may read those of S3.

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
