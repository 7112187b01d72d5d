package kine

import (
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/agetest"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/launch"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/s3"
)

// TestBackupByVariables kills keelson kine, and starts it on a new machine. Only KEELSON_ variables configure the backups.
func TestBackupByVariables(t *testing.T) {
	server, err := s3.Start(t.Context(), s3.Options{Binary: launch.Binary(t, "versitygw"), Dir: t.TempDir()})
	assert.OK(t, err)
	t.Cleanup(func() { assert.OK(t, server.Kill()) })
	assert.OK(t, server.MakeBucket(t.Context(), "backups"))
	var unasked atomic.Int64 // uploads that do not ask for the bucket's encryption
	proxy := server.KMS(func(keyID string) {
		if keyID != "alias/backups" {
			unasked.Add(1)
		}
	})
	t.Cleanup(proxy.Close)
	recipient, identityFile := agetest.Key(t)
	for _, variable := range append(s3.Environ(),
		"KEELSON_BACKUP_TO=s3://backups", "KEELSON_BACKUP_S3_ENDPOINT="+proxy.URL, "KEELSON_BACKUP_CONTINUOUS=10ms", "KEELSON_BACKUP_SCHEDULE=@daily",
		"KEELSON_BACKUP_S3_SSE=aws:kms", "KEELSON_BACKUP_S3_SSE_KMS_KEY_ID=alias/backups", "KEELSON_BACKUP_RECIPIENT="+recipient,
	) {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv(name, value)
	}
	bucket, err := destination.OpenS3(destination.S3Options{Bucket: "backups", Endpoint: server.URL(), Credentials: destination.StaticKeys(s3.AccessKey, s3.SecretKey, "")})
	assert.OK(t, err)
	start := func() *process {
		return spawn(t, launch.Binary(t, "keelson"), "kine", "--endpoint="+kinetest.File(t).Endpoint())
	}

	first := start()
	store := nt.AwaitBackupIn(t, bucket, etcdtest.Create(t, first.client(), "/a", "v"))
	await.Until(t, "an encrypted scheduled backup", func() bool {
		all, _ := bucket.List(t.Context())
		return len(all) > 0 && all[0].Encrypted
	})
	first.signal(syscall.SIGKILL)

	t.Setenv("KEELSON_RESTORE_IF_EMPTY", "true")
	t.Setenv("KEELSON_BACKUP_STORE", store.ID.String())
	start().exits(1, "KEELSON_RESTORE_IF_EMPTY needs KEELSON_BACKUP_IDENTITY_FILE")
	other, otherFile := agetest.Key(t)
	t.Setenv("KEELSON_BACKUP_IDENTITY_FILE", otherFile)
	start().exits(1, "no secret key for any KEELSON_BACKUP_RECIPIENT")
	t.Setenv("KEELSON_BACKUP_RECIPIENT", recipient+","+other)
	start().exits(1, archive.ErrWrongKey.Error())
	t.Setenv("KEELSON_BACKUP_IDENTITY_FILE", identityFile)
	assert.Equal(t, etcdtest.Get(t, start().client(), "/a"), "v")
	assert.Equal(t, unasked.Load(), 0)
}
