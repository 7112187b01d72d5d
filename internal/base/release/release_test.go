package release

import (
	"os"
	"strings"
	"testing"
)

func TestChartAndFormatsHaveTheVersion(t *testing.T) {
	number := strings.TrimPrefix(Version(), "v")
	minor := strings.Join(strings.Split(number, ".")[:2], ".")
	for path, want := range map[string]string{
		"deploy/helm/keelson/Chart.yaml": "\nversion: " + number + "\n",
		"CONTRIBUTING.md":                "\n| " + minor + " |",
	} {
		if text, err := os.ReadFile("../../../" + path); !strings.Contains(string(text), want) {
			t.Errorf("%s lacks %q; error %v", path, want, err)
		}
	}
}
