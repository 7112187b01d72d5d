package destination

import (
	"os"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/s3"
)

var testKeys = StaticKeys(s3.AccessKey, s3.SecretKey, "")

func bucketOf(t *testing.T, s *s3.Server, set func(*S3Options)) *S3Client {
	t.Helper()
	o := S3Options{Bucket: "backups", Endpoint: s.URL(), Credentials: testKeys}
	if set != nil {
		set(&o)
	}
	b, err := OpenS3(o)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func TestOpenS3(t *testing.T) {
	for endpoint, host := range map[string]string{
		"": "s3.amazonaws.com", "store.test": "store.test", "store.test:9000": "store.test:9000", "http://store.test/": "store.test", "https://[::1]:9000": "[::1]:9000",
	} {
		s, err := OpenS3(S3Options{Bucket: "backups", Endpoint: endpoint, Credentials: testKeys})
		if err != nil || s.endpoint.Host != host || s.endpoint.Scheme == "https" != !strings.HasPrefix(endpoint, "http:") {
			t.Errorf("endpoint %q: wrong host or scheme in %+v, or error %v", endpoint, s, err)
		}
	}
	s, err := OpenS3(S3Options{Bucket: "backups", Prefix: "/a/b/", Credentials: testKeys})
	if err != nil || s.String() != "s3://backups/a/b/" {
		t.Errorf("OpenS3() = %+v, %v; want the prefix a/b/", s, err)
	}
	for _, o := range []S3Options{
		{}, {Bucket: "a"}, {Bucket: "not one"}, {Bucket: "backups", Endpoint: "ftp://x"}, {Bucket: "backups", Endpoint: "http://x/path"},
		{Bucket: "backups", Endpoint: "http://user:secret@x"}, {Bucket: "backups", Endpoint: "://"}, {Bucket: "backups", Endpoint: "http://"},
		{Bucket: "backups", CAFile: t.TempDir() + "/none"}, {Bucket: "backups", CAFile: os.DevNull},
	} {
		o.Credentials = testKeys
		if s, err := OpenS3(o); err == nil || strings.Contains(err.Error(), "secret@") {
			t.Errorf("OpenS3(%+v) = %+v, %v; want an error without the secret", o, s, err)
		}
	}
}

func TestFailedDownloadLeavesNoFile(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	down, err := OpenS3(S3Options{Bucket: "backups", Endpoint: "http://" + ports.Address(t), Credentials: testKeys})
	if err != nil {
		t.Fatal(err)
	}
	if path, _, err := Download(t.Context(), down, "a", ""); err == nil {
		t.Errorf("Download returned path %s, want an error", path)
	}
	if left := fileNames(t, os.TempDir()); len(left) > 0 {
		t.Errorf("got temporary files %q, want none", left)
	}
}
