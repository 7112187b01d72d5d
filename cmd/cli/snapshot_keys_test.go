package cli

import (
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"filippo.io/age"
	"filippo.io/age/armor"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// keyFile makes a key, and saves it.
func keyFile(t *testing.T) (key *age.HybridIdentity, file string) {
	t.Helper()
	key, err := age.GenerateHybridIdentity()
	assert.OK(t, err)
	return key, tempFile(t, []byte(key.String()+"\n"))
}

// filtered returns data as it comes out of a writer.
func filtered(t *testing.T, data []byte, wrap func(io.Writer) io.WriteCloser) []byte {
	t.Helper()
	var out bytes.Buffer
	w := wrap(&out)
	_, err := w.Write(data)
	assert.OK(t, errors.Join(err, w.Close()))
	return out.Bytes()
}

func TestReadEncryptedSnapshot(t *testing.T) {
	key, identity := keyFile(t)
	_, other := keyFile(t)
	seal := func(data []byte) []byte {
		return filtered(t, data, func(to io.Writer) io.WriteCloser {
			w, err := age.Encrypt(to, key.Recipient())
			assert.OK(t, err)
			return w
		})
	}
	path, targets, scratch := snapshotFile(t, 30, plain()), t.TempDir(), t.TempDir()
	t.Setenv("TMPDIR", scratch)
	sealed := seal(contents(t, path))
	want := run(t, nil, "snapshot", "status", path)
	for name, data := range map[string][]byte{
		"binary": sealed, "armored": filtered(t, sealed, armor.NewWriter),
		"gzip": seal(filtered(t, contents(t, path), func(to io.Writer) io.WriteCloser { return gzip.NewWriter(to) })),
	} {
		if got := run(t, []string{"KEELSON_BACKUP_IDENTITY_FILE=" + identity}, "snapshot", "status", tempFile(t, data)); got != want || got.code != 0 {
			t.Errorf("%s: got %+v, want %+v", name, got, want)
		}
	}
	altered := bytes.Clone(sealed)
	altered[len(altered)-100] ^= 1
	for _, command := range []string{
		"snapshot status FILE", "snapshot restore FILE --data-dir=" + targets + "/restored", "migrate --from=FILE --to=dir:" + targets + "/migrated",
	} {
		for _, c := range []struct {
			data           []byte
			identity, says string
		}{
			{sealed, "", "is encrypted: give the file with the secret key as --backup-identity-file"},
			{sealed, other, "is encrypted for another key"},
			{sealed, identity + "x", "no such file"},
			{sealed[:len(sealed)-1], identity, "cannot be decrypted"},
			{sealed[:30], identity, "cannot be decrypted"},
			{altered, identity, "cannot be decrypted"},
			{sealed, identity, ""},
		} {
			args := strings.Fields(strings.Replace(command, "FILE", tempFile(t, c.data), 1))
			if got := run(t, nil, append(args, "--backup-identity-file="+c.identity)...); (got.code == 0) != (c.says == "") || !strings.Contains(got.stderr, c.says) {
				t.Errorf("%s: got %+v, want %q", command, got, c.says)
			}
		}
	}
	if left, err := os.ReadDir(scratch); err != nil || len(left) > 0 {
		t.Errorf("got temporary files %v and error %v, want none", left, err)
	}
}

// TestBackupEncrypts checks that the keys on the command line add up, and replace the variable's.
func TestBackupEncrypts(t *testing.T) {
	endpoint, dir := "--endpoints="+serveKeys(t), t.TempDir()
	a, aFile := keyFile(t)
	b, bFile := keyFile(t)
	c, cFile := keyFile(t)
	environ := []string{"KEELSON_BACKUP_RECIPIENT=" + c.Recipient().String(), "KEELSON_BACKUP_TO=s3://b", "KEELSON_BACKUP_S3_SSE=AES256"}
	for flags, opens := range map[string]map[string]bool{
		"": {aFile: false, cFile: true},
		"--backup-recipient=" + a.Recipient().String() + " --backup-recipient=" + b.Recipient().String(): {aFile: true, bFile: true, cFile: false},
	} {
		made := run(t, environ, append([]string{"backup", endpoint, "--backup-to", dir}, strings.Fields(flags)...)...)
		file, _, _ := strings.Cut(made.stdout, " ")
		if made.code != 0 || filepath.Ext(file) != ".age" {
			t.Fatalf("got %+v, want an encrypted backup", made)
		}
		for identity, want := range opens {
			if got := run(t, nil, "snapshot", "status", file, "--backup-identity-file", identity); (got.code == 0) != want {
				t.Errorf("%q: got %+v; want the key to open the backup: %v", flags, got, want)
			}
		}
	}
	if got := run(t, nil, "backup", endpoint, "--backup-to", dir, "--backup-recipient", a.String()); got.code != 2 || strings.Contains(got.stderr, a.String()) {
		t.Errorf("got %+v, want a usage error without the secret key", got)
	}
}
