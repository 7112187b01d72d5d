package serverinfo

import "github.com/keelson-io/keelson/internal/backup/destination"

// BackupIn returns a Backup with only the fields that show a destination.
func BackupIn(d destination.Destination) Backup {
	s := d.Access().S3.Absolute()
	b := Backup{
		Dir: d.Absolute().Dir(), Endpoint: s.Endpoint, Region: s.Region, Addressing: s.Addressing,
		CredentialsFile: s.CredentialsFile, CAFile: s.CAFile, SSE: s.SSE, SSEKMSKeyID: s.SSEKMSKeyID,
	}
	if d.IsS3() {
		b.Bucket, b.Prefix = d.Bucket()
	} else if d.InBucket() {
		b.URL = d.Setting()
	}
	return b
}

// Destination is the inverse of BackupIn.
func (b Backup) Destination() destination.Destination {
	d, _ := destination.Parse(b.URL) // no destination if this program lacks the scheme
	if b.Dir != "" {
		d = destination.Dir(b.Dir)
	} else if b.Bucket != "" {
		d = destination.S3(b.Bucket, b.Prefix)
	}
	return d.With(destination.Access{S3: destination.S3Settings{
		Endpoint: b.Endpoint, Region: b.Region, Addressing: b.Addressing,
		CredentialsFile: b.CredentialsFile, CAFile: b.CAFile, SSE: b.SSE, SSEKMSKeyID: b.SSEKMSKeyID,
	}})
}
