package sim

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestManualAllowsEachExcuse(t *testing.T) {
	for _, e := range excuses {
		page, err := os.ReadFile(filepath.Join("../../docs", e.page))
		if err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(strings.Join(strings.Fields(string(page)), " "), e.sentence) {
			t.Errorf("docs/%s no longer allows %q with the words %q", e.page, e.name, e.sentence)
		}
	}
}
