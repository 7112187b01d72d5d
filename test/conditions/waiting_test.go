package conditions

import (
	"bytes"
	"context"
	"errors"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// wantInReport writes the report of a server that is not well.
func (s *server) wantInReport(parts ...string) {
	s.t.Helper()
	file := filepath.Join(s.t.TempDir(), "report.tar.gz")
	_, code := s.run("status", "--report", file, "--dial-timeout=1m")
	assert.Equal(s.t, code, 1)
	content, err := exec.Command("tar", "-xzOf", file).Output()
	assert.OK(s.t, err)
	for _, part := range parts {
		if !bytes.Contains(content, []byte(part)) {
			s.t.Errorf("the report lacks %q", part)
		}
	}
}

// order repeats a command until the server obeys. It refuses until it has heard from its peers, or has given up on them.
func (s *server) order(line string) {
	s.t.Helper()
	args, found := strings.CutPrefix(line, "keelson ")
	assert.Equal(s.t, found, true)
	s.await(line, func(ctx context.Context) error {
		out, err := exec.CommandContext(ctx, launch.Binary(s.t, keelson), strings.Fields(args)...).CombinedOutput()
		if err != nil {
			wait.Sleep(ctx, betweenCommands)
			return errors.New(string(out))
		}
		return nil
	})
}
