package embed_test

import (
	"bytes"
	"os"
	"testing"

	"github.com/keelson-io/keelson/embed"
	kt "github.com/keelson-io/keelson/test/kinetest"
	nt "github.com/keelson-io/keelson/test/nodetest"
)

// TestRestoreIfEmpty loses a server's directory twice. The second new directory has an empty file of kine's, which is no data.
func TestRestoreIfEmpty(t *testing.T) {
	place := t.TempDir()
	recipient, identityFile := kt.AgeKey(t)
	flags := append(nt.RestoreIfEmptyFlags(place), "--backup-recipient="+recipient)
	_, err := embed.Start(t.Context(), embed.Config{Dir: kt.Dir(t), Flags: flags})
	kt.Fails(t, err, "--restore-if-empty needs --backup-identity-file")

	withKine := kt.Dir(t)
	kt.OK(t, os.WriteFile(withKine+"/state.db", nil, 0o600))
	last := ""
	for _, dir := range []string{kt.Dir(t), kt.Dir(t) + "/new", withKine} {
		s, c := start(t, embed.Config{Dir: dir, Flags: append(flags, "--backup-identity-file="+identityFile)})
		kt.Equal(t, kt.Get(t, c, "/a"), last)
		put, err := c.Put(kt.Context(t), "/a", dir)
		kt.OK(t, err)
		nt.AwaitBackup(t, place, put.Header.Revision)
		stop(t, s)
		last = dir
	}
}

// TestNoS3Client checks that the linker leaves the S3 client out of a program that does not import embed/s3.
func TestNoS3Client(t *testing.T) {
	path, err := os.Executable()
	kt.OK(t, err)
	program, err := os.ReadFile(path)
	kt.OK(t, err)
	// The names are joined at run time. Otherwise the program would contain them because of this test.
	has := func(pkg, function string) bool { return bytes.Contains(program, append([]byte(pkg), function...)) }
	kt.Equal(t, has("keelson/backup.", "(*Dir).PutObject"), true)
	kt.Equal(t, has("minio-go/v7.", "(*Client).executeMethod"), false)
}
