package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/internal/admin/adminpb"
)

const storeAcceptUsage = `Usage:

  keelson store accept NAME [flags]

Let a store go on with the settings and the data that it has now. This ends the conditions catalog_went_back and writes_lost on
all hosts. Read 'keelson store show NAME' first: it lists what was lost. Make those changes again that you still want, because
a client that a lost change had removed is admitted again afterwards.

If writes were lost, the new revision is far above every one that clients have seen, and is compacted. So all clients list again.
'keelson store restore' may bring those writes back instead.

The command also ends newer_catalog. The backup then takes this host's entry, or notes that the store is gone if the host has none.

`

func (p *program) storeAccept(ctx context.Context, args []string) error {
	c := p.storeChange(storeAcceptUsage)
	name, err := c.parse(args)
	if err != nil {
		return err
	}
	return c.call(ctx, func(ctx context.Context, host adminpb.StoresClient) error {
		resp, err := host.Accept(ctx, &adminpb.StoreRequest{Name: name})
		switch {
		case err != nil:
			return err
		case c.json:
			return writeJSON(p.stdout, map[string]any{
				"changed": resp.Changed, "store": storeAsJSON(resp.Store), "revision": resp.Revision,
				"lost_changes": append([]string{}, resp.LostChanges...),
			})
		case !resp.Changed:
			_, err = fmt.Fprintf(p.stdout, "the store %s has no loss to accept\n", name)
			return err
		case resp.Store == nil:
			_, err = fmt.Fprintf(p.stdout, "gave up the store %s. Its folder stays in the backup\n", name)
			return err
		}
		lines := []string{fmt.Sprintf("the store %s goes on with what it has, and is %s", name, storeState(resp.Store))}
		for _, change := range resp.LostChanges {
			lines = append(lines, "not made again: "+escapeControls(change))
		}
		if resp.Revision > 0 {
			lines = append(lines, raisedLine(resp.Revision))
		}
		_, err = fmt.Fprintln(p.stdout, strings.Join(lines, "\n"))
		return err
	})
}

// conditionLines describes the states of a store that need an operator.
func conditionLines(s *adminpb.StoreInfo) (text string) {
	for _, c := range s.GetConditions() {
		text += storeLine("condition", escapeControls(c.Name+": "+c.Text+". "+c.Remedy))
	}
	return text
}

// conditionNames returns the names of a store's conditions, separated by commas.
func conditionNames(s *adminpb.StoreInfo) string {
	var names []string
	for _, c := range s.GetConditions() {
		names = append(names, printable(c.Name))
	}
	return strings.Join(names, ",")
}
