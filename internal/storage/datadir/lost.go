package datadir

import (
	"path/filepath"
)

const lostText = "A start has found acknowledged writes missing from the Raft log. keelson member accept removes this file.\n"

// NoteLoss writes the note Lost beside a database. Only the note's existence counts.
func NoteLoss(database string) error {
	path := filepath.Join(filepath.Dir(database), Lost.name)
	if WriteFile(path, []byte(lostText)) == nil {
		return nil
	}
	return WriteFile(path, nil) // a full disk may take an empty file
}
