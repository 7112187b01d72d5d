package sqlite

import (
	"strings"
	"testing"
)

func TestCheckVersion(t *testing.T) {
	if err := checkVersion("3.36.0", 3036000, ""); err == nil || !strings.Contains(err.Error(), "3.36.0") {
		t.Errorf("got %v, want an error that names the version", err)
	}
	if err := checkVersion("3.37.0", 3037000, ""); err != nil {
		t.Error(err)
	}
}
