package embed_test

import (
	"bytes"
	"os"
	"testing"

	"github.com/keelson-io/keelson/embed"
	"github.com/keelson-io/keelson/test/kit/agetest"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/shortdir"
)

// TestRestoreIfEmpty loses a server's directory twice. The second new directory has an empty file of kine's, which is no data.
func TestRestoreIfEmpty(t *testing.T) {
	place := t.TempDir()
	recipient, identityFile := agetest.Key(t)
	flags := append(nt.RestoreIfEmptyFlags(place), "--backup-recipient="+recipient)
	_, err := embed.Start(t.Context(), embed.Config{Dir: shortdir.New(t), Flags: flags})
	assert.Fails(t, err, "--restore-if-empty needs --backup-identity-file")

	withKine := shortdir.New(t)
	assert.OK(t, os.WriteFile(withKine+"/state.db", nil, 0o600))
	last := ""
	for _, dir := range []string{shortdir.New(t), shortdir.New(t) + "/new", withKine} {
		s, c := start(t, embed.Config{Dir: dir, Flags: append(flags, "--backup-identity-file="+identityFile)})
		assert.Equal(t, etcdtest.Get(t, c, "/a"), last)
		put, err := c.Put(await.Context(t), "/a", dir)
		assert.OK(t, err)
		nt.AwaitBackup(t, place, put.Header.Revision)
		stop(t, s)
		last = dir
	}
}

// TestNoS3Client checks that the linker leaves the S3 client out of a program that does not import embed/s3.
func TestNoS3Client(t *testing.T) {
	path, err := os.Executable()
	assert.OK(t, err)
	program, err := os.ReadFile(path)
	assert.OK(t, err)
	// The names are joined at run time. Otherwise the program would contain them because of this test.
	has := func(pkg, function string) bool { return bytes.Contains(program, append([]byte(pkg), function...)) }
	assert.Equal(t, has("internal/destination.", "(*Directory).PutObject"), true)
	assert.Equal(t, has("minio-go/v7.", "(*Client).executeMethod"), false)
	assert.Equal(t, has("github.com/aws/", "aws-sdk-go-v2/config."), false)
}
