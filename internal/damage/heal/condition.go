package heal

import (
	"context"
	"fmt"
	"slices"
	"sort"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/damage"
	"github.com/keelson-io/keelson/internal/status/condition"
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

// report implements rule HE2.
func (h *Healer) report() {
	h.reporting.Lock()
	defer h.reporting.Unlock()
	entries, unplaced := h.damage()
	entries = slices.DeleteFunc(entries, func(e damage.Entry) bool { return e.Harm == damage.Unneeded })
	c := condition.Condition{Name: condition.DamagedValue}
	switch {
	case unplaced:
		c.Text = "a read has found corruption outside of any value, so the server may be unable to restart"
		c.Template = condition.Template(h.Rebuild)
	case len(entries) == 0:
		h.Conditions.Clear(c.Name)
		return
	default:
		c.Text = describe(entries[0])
		if len(entries) > 1 {
			c.Text += fmt.Sprintf(" (%d entries are damaged in all)", len(entries))
		}
		c.Template, c.Command, c.Reason = h.remedy(entries[0])
	}
	c.Remedy = c.Template.Fill("keelson backup heal", "keelson reclaim")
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

// remedy implements rule HE6.
func (h *Healer) remedy(e damage.Entry) (text condition.Template, command []string, _ reason.Reason) {
	last := h.outcome()
	switch {
	case e.Harm == damage.Unreadable:
		return condition.Template(h.Rebuild), nil, ""
	case h.opts.Place != nil && !last.missed[e.Position]:
		return "Wait: the server is looking for the value in its backup", nil, ""
	case last.lacksKey():
		text = "The server has no key to decrypt its backup. Repair the value from the backup yourself"
	case last.err != nil:
		text = "The server could not repair the value from its backup, and its log says why. It retries automatically, or you can repair the value yourself"
	case h.MembersAway():
		return "Start the members that are down. The server then copies the value from a member that has it", nil, ""
	case h.opts.Place == nil && len(h.opts.SourceFlags) > 0:
		text = "Repair the value from the newest snapshot"
	default:
		return h.abandon(e)
	}
	command = slices.Concat([]string{"keelson", "backup", "heal"}, h.opts.SourceFlags)
	if h.opts.Encrypted || last.lacksKey() {
		text += ", with the file of your secret key in place of backup.key"
		command = append(command, "--backup-identity-file=backup.key")
	}
	if e.Harm == damage.Old { // only the server knows that revision
		text += condition.Template(fmt.Sprintf(". If the backup lacks the value, "+
			"{reclaim} --up-to %d discards it, together with the older versions of all keys", h.supersededAt(e)))
	}
	return text, command, ""
}

// abandon says how to do without a value.
func (h *Healer) abandon(e damage.Entry) (condition.Template, []string, reason.Reason) {
	const noCopy = "The server has found no intact copy. If you have a backup or a snapshot, use {heal} --from BACKUP. "
	if e.Harm == damage.Old {
		return noCopy + "Otherwise wait for the next compaction, or compact away the old versions of all keys, up to the revision that replaced the damaged one",
			[]string{"keelson", "reclaim", fmt.Sprint("--up-to=", h.supersededAt(e))}, ""
	}
	// There is no command to paste, because a repair or a backup that the server does not know may still save the value.
	return noCopy + "A repair can undo one flipped bit: see docs/emergencies/damaged.md before you stop the server. Otherwise write the key again " +
		"with keelson put or keelson rewind. The last resort is keelson del, and the value is then lost for good", nil, reason.NoSoundCopy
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
