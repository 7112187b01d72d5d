package architecture

import (
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// Only package destination parses, prints and opens a destination, and only the edges know the options of S3.
func TestDestinationIsAValue(t *testing.T) {
	for _, rule := range []struct {
		pattern *regexp.Regexp
		does    string
		// edges are files and folders.
		edges []string
	}{
		{regexp.MustCompile(`"s3(://|:)?"`), "builds or splits a URL", nil},
		{regexp.MustCompile(`\bdestination\.(OpenS3|OpenDir|NewReadDir|NewWriteDir)\b`), "opens a destination", []string{
			"internal/cluster/witness/place.go",  // a directory of a witness has methods of its own
			"internal/backup/audit/scheduled.go", // reads the Runner's directory without writing to it
		}},
		{regexp.MustCompile(`\.BackupS3\.[A-Z]\w*\b`), "reads the loose options", []string{
			"server/config",
			"cmd/cli/resolve/backup.go", // the flags of the commands
			"internal/host/settings.go", // the stored name of the backed-up markers
		}},
	} {
		eachFile(t, func(file, text string) {
			isEdge := slices.Contains(rule.edges, file) || slices.Contains(rule.edges, path.Dir(file))
			isProduct := !strings.HasPrefix(file, "test/") && !strings.HasSuffix(file, "_test.go")
			isOwner := strings.Contains(file, "/destination/")
			if found := rule.pattern.FindString(text); found != "" && isProduct && !isOwner && !isEdge {
				t.Errorf("%s %s with %s: use a destination.Destination", file, rule.does, found)
			}
		}, ".go")
	}
}

func TestOnlyAnImportLinksTheS3Client(t *testing.T) {
	slow.Test(t)
	const program = `package main
import ("context"; "MODULE/embed"; "MODULE/embed/kine/app"; IMPORT)
func main() { embed.Start(context.Background(), embed.Config{}); app.New().Run(nil) }`
	tags, err := os.ReadFile("../../cmd/keelson/build-tags")
	assert.OK(t, err)
	for more, want := range map[string]bool{"": false, `_ "` + module + `embed/s3"`: true} {
		file := filepath.Join(t.TempDir(), "main.go")
		assert.OK(t, os.WriteFile(file, []byte(strings.NewReplacer("MODULE/", module, "IMPORT", more).Replace(program)), 0o600))
		out, err := exec.CommandContext(t.Context(), "go", "build", "-tags", strings.TrimSpace(string(tags)),
			"-ldflags=-s -dumpdep", "-o", os.DevNull, file).CombinedOutput()
		if err != nil {
			t.Fatalf("go build: %v. The output ends with:\n%s", err, out[max(0, len(out)-2000):])
		}
		for _, symbol := range []string{"destination.(*S3Client).send", "minio-go/v7.(*Client).executeMethod", "github.com/aws/"} {
			if got := strings.Contains(string(out), symbol); got != want {
				t.Errorf("with the import %q, %s is linked: %v", more, symbol, got)
			}
		}
	}
}
