package heal

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"strconv"
	"strings"

	"github.com/keelson-io/keelson/internal/damage"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// Note keeps the damaged positions across restarts, outside of the log. Without it, a restart would end the condition until a read met the
// damage again. The note is only a hint: a server that starts reads those entries again. Several servers may share it.
type Note interface {
	// Suspects returns "" if there is no text.
	Suspects(ctx context.Context) (string, error)
	// SetSuspects removes the text if the argument is "".
	SetSuspects(ctx context.Context, text string) error
}

// noteHead has the format's version. Decimal positions follow, each after a space.
const noteHead = "keelson-suspects-v1:"

// anywhere is the position that stands for damage at an unknown place.
const anywhere = 0

func formatNote(entries []damage.Entry, unplaced bool) string {
	words := []string{noteHead}
	if unplaced {
		words = append(words, strconv.Itoa(anywhere))
	}
	for _, e := range entries {
		words = append(words, strconv.FormatInt(e.Position, 10))
	}
	if len(words) == 1 {
		return ""
	}
	return strings.Join(words, " ")
}

// parseNote leaves out what it cannot read. The patrol finds that damage again.
func parseNote(text string) (positions []int64) {
	text, ok := strings.CutPrefix(text, noteHead)
	if !ok {
		return nil
	}
	for word := range strings.FieldsSeq(text) {
		if p, err := strconv.ParseInt(word, 10, 64); err == nil && p >= 0 && len(positions) <= damage.MaxListed {
			positions = append(positions, p)
		}
	}
	return positions
}

// File is a Note at a path.
type File string

// Suspects implements Note.
func (f File) Suspects(context.Context) (string, error) {
	text, err := os.ReadFile(string(f))
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	return string(text), err
}

// SetSuspects implements Note.
func (f File) SetSuspects(_ context.Context, text string) error {
	if text == "" {
		return os.RemoveAll(string(f))
	}
	return datadir.WriteFile(string(f), []byte(text))
}
