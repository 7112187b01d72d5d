package source

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/backup/archive"
)

func TestRemedyIsAddedOnce(t *testing.T) {
	remedy := Advisor{Reader: Server}.Remedy(archive.ErrNoIdentity)
	err := Explain(fmt.Errorf("start: %w", WithRemedy(archive.ErrNoIdentity, remedy)))
	if strings.Count(err.Error(), remedy) != 1 || !errors.Is(err, archive.ErrNoIdentity) {
		t.Errorf("got %v", err)
	}
}
