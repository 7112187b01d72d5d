package process

import (
	"context"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// tunedDatabase is a log in a database whose settings others choose.
type tunedDatabase interface {
	UnsafeSettings(context.Context) (off []string, _ error)
}

// settingsTime keeps a database that hangs from delaying the status. Other conditions report it.
const settingsTime = time.Second

// checkDurability returns the check for database_unsafe. While the database does not respond, its last result stands.
func checkDurability(db tunedDatabase) condition.Check {
	var found []condition.Condition
	return func(ctx context.Context) []condition.Condition {
		ctx, cancel := context.WithTimeout(ctx, settingsTime)
		defer cancel()
		if off, err := db.UnsafeSettings(ctx); err == nil {
			found = databaseUnsafe(off)
		}
		return found
	}
}

func databaseUnsafe(off []string) []condition.Condition {
	if !slices.Contains(off, "fsync") { // full_page_writes = off alone is safe on ZFS, and only the operator knows the file system
		return nil
	}
	var steps []remedy.Step
	for _, parameter := range off {
		steps = append(steps, remedy.SetDatabase(parameter, "on"))
	}
	return []condition.Condition{{
		Name: condition.DatabaseUnsafe, Plan: remedy.Do(steps...),
		Text: "Postgres runs with " + remedy.List(off) + " off, so a power failure can lose acknowledged writes, or corrupt the database",
	}}
}
