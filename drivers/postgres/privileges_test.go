package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// An error about a privilege ends with the statement that grants it. Owning the schema is not always enough.
func TestPrivilegeAdvice(t *testing.T) {
	restore := func(ctx context.Context, o Options) error {
		d, err := NewDraft(ctx, o)
		if err != nil {
			return err
		}
		l, err := d.Open(ctx, false)
		if err == nil {
			err = errors.Join(l.Close(), d.Publish(ctx))
		}
		return errors.Join(err, d.Discard())
	}
	for name, c := range map[string]struct {
		hasLog bool
		setUp  string
		try    func(context.Context, Options) error
	}{
		"another role owns the tables": {true, "ALTER SCHEMA {s} OWNER TO {s}", openAndClose},
		"a restore":                    {false, "CREATE SCHEMA {s} AUTHORIZATION {s}", restore},
		"no schema":                    {false, "", openAndClose},
		"another role's schema":        {false, "CREATE SCHEMA {s}", openAndClose},
	} {
		t.Run(name, func(t *testing.T) {
			o := place(t)
			if c.hasLog {
				assert.OK(t, openAndClose(t.Context(), o))
			}
			sql(t, o, "CREATE ROLE {s} LOGIN PASSWORD 'pw'; "+c.setUp)
			o.URL = fmt.Sprintf("postgres://%s:pw@%s/postgres?sslmode=disable", o.Name, sharedServer(t).Address())
			err := c.try(t.Context(), o)
			_, grant, found := strings.Cut(fmt.Sprint(err), "GRANT ")
			if !found {
				t.Fatalf("got %v, want a statement that grants the privilege", err)
			}
			sql(t, o, "GRANT "+grant)
			assert.OK(t, c.try(t.Context(), o))
		})
	}
}
