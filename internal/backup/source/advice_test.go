package source

import (
	"errors"
	"io"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/backup/archive"
)

func TestAdviceFitsItsReader(t *testing.T) {
	const key = "--backup-identity-file"
	timeline := new(archive.Timeline)
	for i, c := range []struct {
		err  error
		says [anyReader]string // "" for no remedy
	}{
		{archive.ErrNoIdentity, [...]string{key, key, key, key}},
		{archive.ErrWrongKey, [...]string{key, key, key, key}},
		{&NewerSnapshotError{Timeline: timeline}, [...]string{"--timeline " + timeline.ID.String(), "", "--timeline " + timeline.ID.String(), "--accept-loss"}},
		{&archive.BuriedError{Buried: []*archive.Timeline{timeline}}, [...]string{"--timeline", "", "--timeline", "--accept-loss"}},
		{archive.ErrContested, [...]string{"--timeline", "", "store show", "--accept-loss"}},
		{archive.ErrSeveralStores, [...]string{"--backup-store", "--backup-store", "--backup-store", "--accept-loss"}},
		{ErrWhichSnapshot, [...]string{"--from", "--from", "--from", "--from"}},
		{archive.ErrNoBackup, [...]string{"backup list", "", "", "--accept-loss"}},
		{&archive.BadObjectError{Whole: Point{Revision: 3}}, [...]string{"by its revision", "--to REVISION", "--to", ""}},
		{new(archive.BadObjectError), [...]string{"backup verify", "--to REVISION", "--to", ""}},
		{new(archive.NotWholeError), [...]string{"", StartEmpty, "--to", ""}},
		{io.EOF, [anyReader]string{}},
	} {
		for reader, want := range c.says {
			got := Advisor{Reader(reader)}.Remedy(errors.Join(c.err))
			if !strings.Contains(got, want) || want == "" && got != "" || strings.Contains(got, "{") {
				t.Errorf("row %d, reader %d: got %q, want %q", i, reader, got, want)
			}
		}
	}
	if err := Explain(Explain(archive.ErrNoIdentity)); !errors.Is(err, archive.ErrNoIdentity) || strings.Count(err.Error(), key) != 1 {
		t.Errorf("explained twice: %v", err)
	}
}
