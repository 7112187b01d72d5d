package guide

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// present lists the documentation sections whose restore commands need no --bump-revision. Each of them restores the current state or
// starts a separate server. In both cases, no client sees the revision go back.
var present = map[string]bool{
	"restore.md: Move a store between etcd and Keelson": true, // the snapshot is saved with every kube-apiserver stopped
	"undo.md: If the history is gone":                   true, // starts a separate server
	"restore.md: Practise a restore":                    true,
	"kubernetes.md: Move from etcd to Keelson":          true, // the snapshot is saved with every kube-apiserver stopped
	"kubernetes.md: Move back to etcd":                  true,
}

// TestDocumentedRestores checks each documented command that restores older data. The command must raise the revision,
// and its section must tell the reader to stop kube-apiserver.
func TestDocumentedRestores(t *testing.T) {
	pages, err := filepath.Glob("../../../docs/*.md")
	if err != nil {
		t.Fatal(err)
	}
	fence := regexp.MustCompile("(?ms)^ *```.*?^ *```")
	found := 0
	for _, path := range append(pages, "../../../README.md") {
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		for _, section := range strings.Split("\n"+string(text), "\n## ") {
			heading, _, _ := strings.Cut(section, "\n")
			name := filepath.Base(path) + ": " + heading
			for _, block := range fence.FindAllString(section, -1) {
				for line := range strings.Lines(strings.ReplaceAll(block, "\\\n", " ")) {
					if !strings.Contains(line, "snapshot restore") || present[name] {
						continue
					}
					found++
					if !strings.Contains(line, "--bump-revision") || !strings.Contains(line, "--mark-compacted") {
						t.Errorf("%s: the revision is not raised:\n%s", name, line)
					}
					if !regexp.MustCompile(`(?i)stop[a-z]* every kube-apiserver|every kube-apiserver has to be stopped`).MatchString(section) {
						t.Errorf("%s: the section does not say to stop kube-apiserver", name)
					}
				}
			}
		}
	}
	if found < 5 {
		t.Errorf("%d commands that restore were found", found)
	}
}
