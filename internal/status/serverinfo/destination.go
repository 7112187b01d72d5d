package serverinfo

import "github.com/keelson-io/keelson/internal/backup/destination"

// BackupIn returns a Backup with only the fields that show a destination.
func BackupIn(d destination.Destination) Backup {
	f, s := d.Absolute().Fields(), d.Access().S3.Absolute()
	return Backup{
		Dir: f.Dir, Bucket: f.Bucket, Prefix: f.Prefix, URL: f.URL,
		Endpoint: s.Endpoint, Region: s.Region, Addressing: s.Addressing,
		CredentialsFile: s.CredentialsFile, CAFile: s.CAFile, SSE: s.SSE, SSEKMSKeyID: s.SSEKMSKeyID,
	}
}

// Destination is the inverse of BackupIn.
func (b Backup) Destination() destination.Destination {
	d := destination.Fields{Dir: b.Dir, Bucket: b.Bucket, Prefix: b.Prefix, URL: b.URL}.Destination()
	return d.With(destination.Access{S3: destination.S3Settings{
		Endpoint: b.Endpoint, Region: b.Region, Addressing: b.Addressing,
		CredentialsFile: b.CredentialsFile, CAFile: b.CAFile, SSE: b.SSE, SSEKMSKeyID: b.SSEKMSKeyID,
	}})
}
