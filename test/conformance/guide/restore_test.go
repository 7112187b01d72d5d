package guide

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// present lists the documentation sections whose restore commands need no precautions. Each of them restores the current state or
// starts a separate server. In both cases, no client sees the revision go back.
var present = map[string]bool{
	"move.md: Move back to etcd":     true, // the snapshot is saved with every kube-apiserver stopped
	"backups.md: Practice a restore": true, // starts a separate server
	"start.md: Restore":              true, // has no other clients
}

// stopsClients matches the ways in which the pages stop kube-apiserver.
var stopsClients = regexp.MustCompile(`(?i)stop\s+(every\s+kube-apiserver|both pods|k3s)|k0s stop|talosctl -n NODE reset`)

// TestRestoresSaveFirst checks that each procedure begins with a snapshot. A running server may have the only copy of its last writes.
func TestRestoresSaveFirst(t *testing.T) {
	for page, heading := range map[string]string{
		"emergencies/data-lost": "Restore", "advanced/by-hand": "Restore by hand", "set-up/kubeadm": "Restore", "set-up/k3s": "Restore",
		"set-up/k0s": "Restore", "set-up/two-machines": "Restore",
	} {
		_, section, _ := strings.Cut(read(t, root+"/docs/"+page+".md"), "\n## "+heading+"\n")
		section, _, _ = strings.Cut(section, "\n## ")
		stop := stopsClients.FindStringIndex(section)
		byItself := strings.Contains(section, "keelson restore --local") // it saves the snapshot before it stops the server
		if stop == nil || !byItself && !strings.Contains(section[:stop[0]], "keelson snapshot save --local --lost-quorum") {
			t.Errorf("%s: the restore does not save a snapshot, and then stop kube-apiserver", page)
		}
	}
}

// TestDocumentedRestores checks each documented command that restores older data. The command must raise the revision,
// and its section must tell the reader to stop kube-apiserver.
func TestDocumentedRestores(t *testing.T) {
	found := 0
	for _, path := range append(pages(t), "../../../README.md") {
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		for section := range strings.SplitSeq("\n"+string(text), "\n## ") {
			heading, _, _ := strings.Cut(section, "\n")
			name := filepath.Base(path) + ": " + heading
			for _, block := range code.FindAllString(section, -1) {
				for line := range strings.Lines(strings.ReplaceAll(block, "\\\n", " ")) {
					onRequest := strings.Contains(line, "snapshot restore") // keelson restore always raises the revision
					if !onRequest && !strings.Contains(line, "keelson restore") || present[name] || strings.Contains(line, "--dry-run") {
						continue
					}
					found++
					if onRequest && (!strings.Contains(line, "--bump-revision") || !strings.Contains(line, "--mark-compacted")) {
						t.Errorf("%s: the revision is not raised:\n%s", name, line)
					}
					if !stopsClients.MatchString(section) {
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
