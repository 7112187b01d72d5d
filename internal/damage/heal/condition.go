package heal

import (
	"context"
	"fmt"
	"slices"
	"sort"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// Check brings the condition up to date. It reads the worst entries again until one is still damaged, because another server or a
// scrub may have ended the damage. It returns nothing: the Healer sets the condition itself, also between checks.
func (h *Healer) Check(ctx context.Context) []condition.Condition {
	if !await(ctx, h.recalled, nil) {
		return nil
	}
	h.report() // a read may wait for a silent member
	for examined := int64(0); ; {
		entries, _ := h.damage()
		if len(entries) == 0 || entries[0].Position == examined {
			break
		}
		examined = entries[0].Position
		if _, err := h.Store.Examine(ctx, examined); err != nil {
			break // the condition stays
		}
	}
	h.report()
	return nil
}

// report sets or clears the condition. It holds while the store knows of a damaged value that is not compacted, or of any other damage.
func (h *Healer) report() {
	h.reporting.Lock()
	defer h.reporting.Unlock()
	entries, unplaced := h.damage()
	entries = slices.DeleteFunc(entries, func(e damage.Entry) bool { return e.Harm == damage.Unneeded })
	c := condition.Condition{Name: condition.DamagedValue}
	switch {
	case unplaced:
		c.Text = "a read has found corruption outside of any value, so the server may be unable to restart"
		c.Plan = h.rebuild()
	case len(entries) == 0:
		h.Conditions.Clear(c.Name)
		return
	default:
		c.Text = describe(entries[0])
		if len(entries) > 1 {
			c.Text += fmt.Sprintf(" (%d entries are damaged in all)", len(entries))
		}
		h.advise(&c, entries[0])
	}
	h.Conditions.Set(c)
}

func describe(e damage.Entry) string {
	switch {
	case e.Harm == damage.Current:
		return fmt.Sprintf("the current value of %s is damaged, so reads and lists with that key fail", e.Value)
	case e.Harm == damage.Old:
		return fmt.Sprintf("the old value of %s is damaged, so snapshots and reads of that revision fail", e.Value)
	case e.Revision > 0:
		return fmt.Sprintf("the entry of %s cannot be read, so the server may be unable to restart", e.Value)
	}
	return fmt.Sprintf("entry %d of the log cannot be read, so the server may be unable to restart", e.Position)
}

// rebuild returns the plan for damage outside of values, which no running server can repair.
func (h *Healer) rebuild() remedy.Plan {
	if h.MembersAway() || len(h.opts.Rebuild) == 0 { // the cluster may need this server for its quorum
		return nil
	}
	return remedy.If("you have copied what you need with keelson get", h.opts.Rebuild...).
		Losing("the damaged data and the latest writes, unless a backup or another member has them")
}

// advise adds the result of the search for an intact copy, and the plan. It suggests giving a value up only if neither a backup nor an
// absent member may still have it, because an operator who follows that step loses the value for good.
func (h *Healer) advise(c *condition.Condition, e damage.Entry) {
	switch last := h.outcome(); {
	case e.Harm == damage.Unreadable:
		c.Plan = h.rebuild()
	case h.opts.Place != nil && !last.missed[e.Position]:
		c.Plan = remedy.Do(remedy.Wait("the server has looked for the value in its backup"))
	case last.lacksKey():
		c.Text += "; the server has no key to decrypt its backup"
		c.Plan = h.fromBackup(e)
	case last.err != nil:
		c.Text += "; the server could not repair the value from its backup, and its log says why"
		c.Plan = h.fromBackup(e)
	case h.MembersAway():
		c.Text += "; a member that may have an intact copy is not connected"
	case h.opts.Place == nil && len(h.opts.SourceFlags) > 0: // the server does not search its snapshots
		c.Plan = h.fromBackup(e)
	default:
		c.Text += "; the server has found no intact copy"
		c.Plan = h.abandon(e)
	}
}

// fromBackup returns the plan that repairs a value from the server's own backup.
func (h *Healer) fromBackup(e damage.Entry) remedy.Plan {
	heal := remedy.Call("repair the value from the backup", slices.Concat([]string{"keelson", "backup", "heal"}, h.opts.SourceFlags)...)
	if h.opts.Encrypted || h.outcome().lacksKey() {
		heal.Words = append(heal.Words, "--backup-identity-file=KEY_FILE")
	}
	if e.Harm == damage.Old {
		return remedy.Do(heal).Or(h.compact("the backup lacks the value", e))
	}
	return remedy.Do(heal)
}

// compact returns the way that discards an old value. Only the server knows the revision for that.
func (h *Healer) compact(clause string, e damage.Entry) remedy.Plan {
	revision := h.supersededAt(e)
	return remedy.If(clause, remedy.Call("discard the damaged version", "keelson", "reclaim", fmt.Sprint("--up-to=", revision))).
		Losing(fmt.Sprint("the old versions of all keys before revision ", revision))
}

// abandon says how to do without a value.
func (h *Healer) abandon(e damage.Entry) remedy.Plan {
	heal := remedy.If("you have a backup or a snapshot of your own", remedy.Call("repair the value from it", "keelson", "backup", "heal", "--from=BACKUP"))
	if e.Harm == damage.Old {
		return h.compact("you have no backup with that value", e).Or(heal)
	}
	// The first way has no command to paste, because a repair or a backup that the server does not know may still save the value.
	rewrite := remedy.Tell("the key's owner to write it again")
	compacted := remedy.Wait("a compaction has discarded the damaged version")
	return remedy.If("you have no backup, and the value can be made anew", rewrite, compacted).Losing("the damaged value").
		Or(heal).
		OrIf("nothing else helps", remedy.Call("delete the key", "keelson", "del", keyWord(e.Key)), compacted).Losing("the key and its value for good")
}

// keyWord returns a key as a word of a command, or KEY if a shell or the command would misread it.
func keyWord(word string) string {
	if !utf8.ValidString(word) || strings.HasPrefix(word, "-") || strings.ContainsFunc(word, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return "KEY"
	}
	return word
}

// supersededAt returns the revision of the least compaction that removes an old value.
func (h *Healer) supersededAt(e damage.Entry) int64 {
	ix := h.Store.Index()
	first := max(e.Revision, ix.Compact)
	return first + int64(sort.Search(int(ix.Rev-first), func(i int) bool {
		version := ix.Get(e.Key, first+int64(i))
		return version == nil || version.Position != e.Position
	}))
}
