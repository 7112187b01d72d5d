package s3

import (
	"path/filepath"
	"testing"
)

// ForTest starts a server with the bucket "backups", and kills it when the test ends. The function overrides o.Binary and o.Dir.
// The test's package must be two folders below the root of the repository.
func ForTest(t *testing.T, o Options) *Server {
	t.Helper()
	binary, err := filepath.Abs("../../.build/bin/versitygw")
	if err != nil {
		t.Fatal(err)
	}
	o.Binary, o.Dir = binary, t.TempDir()
	s, err := Start(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := s.Kill(); err != nil {
			t.Error(err)
		}
	})
	if err := s.MakeBucket(t.Context(), "backups"); err != nil {
		t.Fatal(err)
	}
	return s
}
