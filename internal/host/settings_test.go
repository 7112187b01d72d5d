package host

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestBackupFlagsAndMarkersOfABucket(t *testing.T) {
	o := config.Options{
		BackupSchedule: "@daily", BackupTo: "s3://b//p/",
		BackupS3: destination.S3Settings{Endpoint: "host:9000", CredentialsFile: "/keys", SSE: "AES256"},
	}
	_, flags := describeFlags(o)
	assert.Equal(t, strings.Join(flags, " "), "--from=s3://b/p/ --backup-s3-endpoint=host:9000")
	assert.Equal(t, settingsOf(o).backup.place, " host:9000 b /p/\n")
}
