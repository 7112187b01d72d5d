package restore

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/config"
)

func TestPlaceFlags(t *testing.T) {
	for want, o := range map[string]config.Options{
		"--from=/mnt/backups":                         {BackupDir: "/mnt/backups"},
		"--from=s3://b/":                              {BackupS3Bucket: "b"},
		"--from=s3://b/prod --backup-s3-region=r":     {BackupS3Bucket: "b", BackupS3Prefix: "prod", BackupS3Region: "r"},
		"--backup-s3-bucket=b --backup-s3-prefix=a?b": {BackupS3Bucket: "b", BackupS3Prefix: "a?b"},
	} {
		if got := strings.Join(PlaceFlags(&o), " "); got != want {
			t.Errorf("PlaceFlags = %q, want %q", got, want)
		}
	}
}
