package source

import (
	"context"
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/keelson-io/keelson/backup"
)

// damageFolder has a file for each snapshot that keelson backup verify has found damaged. Only the file's name counts, and this is
// version 1 of those names.
const damageFolder = "keelson-damaged-v1/"

// DamageMark returns the name of the file that marks a snapshot as damaged.
func DamageMark(b backup.Backup) string {
	return fmt.Sprintf("%s%016x", damageFolder, xxhash.Sum64String(b.Name()))
}

// AcceptedDamageMark returns the name of the file which says that an operator has accepted the damage of a snapshot.
func AcceptedDamageMark(b backup.Backup) string { return DamageMark(b) + "-excused" }

// DamageMarks returns the names of the marks in a place.
func DamageMarks(ctx context.Context, place backup.Target) (map[string]bool, error) {
	marks := map[string]bool{}
	err := backup.ListObjects(ctx, place, damageFolder, func(name string, _ int64) { marks[name] = true })
	return marks, err
}
