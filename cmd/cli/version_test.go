package cli

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
)

func TestFirstLineOfVersion(t *testing.T) {
	for line, want := range map[string]string{
		"keelson version":   "Keelson Version: ",
		"keelson --version": "etcd Version: ",
		"etcd version":      "etcd Version: ",
		"etcd --version":    "etcd Version: ",
	} {
		var out strings.Builder
		words := strings.Fields(line)
		code := Run(t.Context(), &command.Program{Name: words[0], Args: words[1:], Stdout: &out, Stderr: &out})
		if text := out.String(); code != 0 || !strings.HasPrefix(text, want) || strings.Count(text, "Version: ") != 3 {
			t.Errorf("%s exits with %d, and prints:\n%s", line, code, text)
		}
	}
}
