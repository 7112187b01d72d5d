package datadir

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

const lostText = "A start has found acknowledged writes missing from the Raft log. keelson member accept removes this file.\n"

// lostAfterFormat is version 1 of the line that LostAfter adds to the note.
const lostAfterFormat = "version 1: the writes followed revision %d\n"

// NoteLoss writes the note Lost beside a database. Earlier releases look only for its existence.
func NoteLoss(database string) error {
	return writeMarker(filepath.Join(filepath.Dir(database), Lost.name), lostText)
}

// LostAfter reports whether the note Lost exists, and returns the revision that the store had when the loss was found. The first call
// after NoteLoss records the given revision as that one.
func LostAfter(dataDir string, now int64) (revision int64, lost bool) {
	text, err := os.ReadFile(Lost.In(dataDir))
	if err != nil {
		return 0, false
	}
	if _, err := fmt.Sscanf(strings.TrimPrefix(string(text), lostText), lostAfterFormat, &revision); err == nil {
		return revision, true
	}
	_ = WriteFile(Lost.In(dataDir), fmt.Appendf([]byte(lostText), lostAfterFormat, now)) // otherwise the next start raises once more
	return now, true
}

// NoteUnraised writes the note Unraised.
func NoteUnraised(dataDir string, revision int64) error {
	return WriteFile(Unraised.In(dataDir), fmt.Appendln(nil, revision))
}

// UnraisedAt returns the revision in the note Unraised, or 0.
func UnraisedAt(dataDir string) (revision int64) {
	text, _ := os.ReadFile(Unraised.In(dataDir)) // most members have none
	_, _ = fmt.Sscan(string(text), &revision)
	return revision
}
