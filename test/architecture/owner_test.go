package architecture

import (
	"regexp"
	"strings"
	"testing"
)

// The packages with which commands write a server's files create them through package owner, and leave chown to it.
func TestFilesGetTheirOwner(t *testing.T) {
	writers := regexp.MustCompile(`^(drivers|server/datastore|internal/(backup|base/disk|cluster|damage|destination|lineage|kine))/`)
	direct := regexp.MustCompile(`\bos\.(Mkdir\(|MkdirAll\(|WriteFile\(|Create\(|(Create|Mkdir)Temp\([^"]|OpenFile\(.*O_CREATE)|\b(os|syscall|unix)\.[FL]?[cC]hown`)
	excused := map[string]string{
		"internal/base/disk/scratch.go":          "temporary directories of the process itself",
		"internal/destination/target.go":         "a temporary file",
		"internal/base/disk/mkdir.go":            "MkdirAll only reports a path that is no directory",
		"internal/backup/source/state.go":        "a temporary directory",
		"internal/backup/source/snapshotfile.go": "a temporary file",
	}
	eachFile(t, func(path, text string) {
		if !writers.MatchString(path) || strings.HasSuffix(path, "_test.go") || excused[path] != "" {
			return
		}
		if found := direct.FindString(text); found != "" {
			t.Errorf("%s has %s: call internal/base/owner, or root's command leaves a file that the server cannot use", path, found)
		}
	}, ".go")
}
