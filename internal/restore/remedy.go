package restore

import (
	"path/filepath"
	"slices"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/base/condition"
	"github.com/keelson-io/keelson/server/config"
)

// AcceptCommand returns the line for a shell that accepts a loss in the place of these options.
func AcceptCommand(o *config.Options, flags ...string) string {
	return condition.Command(slices.Concat([]string{"keelson", "backup", "accept"}, PlaceFlags(o), flags)...)
}

// BuriedRemedy says what to do about a buried snapshot.
func BuriedRemedy(o *config.Options, b backup.Backup) string {
	return "Restore that snapshot if you want its writes. Afterwards, or to give them up, run: " + AcceptCommand(o, "--snapshot="+b.Name())
}

// PlaceFlags returns the flags that lead a command to the server's place for backups.
func PlaceFlags(o *config.Options) (flags []string) {
	if o.BackupDir != "" {
		return []string{"--backup-dir=" + Absolute(o.BackupDir)}
	}
	for _, f := range [][2]string{
		{"bucket", o.BackupS3Bucket}, {"prefix", o.BackupS3Prefix}, {"endpoint", o.BackupS3Endpoint}, {"region", o.BackupS3Region},
		{"credentials-file", o.BackupS3CredentialsFile}, {"trusted-ca-file", o.BackupS3CAFile},
		{"sse", o.BackupS3SSE}, {"sse-kms-key-id", o.BackupS3SSEKMSKeyID},
	} {
		if f[1] != "" {
			flags = append(flags, "--backup-s3-"+f[0]+"="+f[1])
		}
	}
	return flags
}

// Absolute returns a path that also holds in the operator's working directory, if it can.
func Absolute(path string) string {
	if abs, err := filepath.Abs(path); err == nil {
		return abs
	}
	return path
}
