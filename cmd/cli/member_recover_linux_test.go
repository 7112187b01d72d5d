package cli

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/await"
)

func TestRecoverAsksOnATerminal(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	const question, begun = "Type yes: ", "the recovery has begun"
	for _, flag := range []string{"", " --yes"} {
		t.Run("flags:"+flag, func(t *testing.T) {
			t.Parallel()
			s, _ := staleSurvivor(t)
			s.Empty(0, 1)
			s.Start(2)
			line := "member recover --data-dir=" + s.Dir[2]
			wouldAgree := func(context.Context) error {
				if o := run(t, nil, strings.Fields(line+" --dry-run")...); o.code != 0 {
					return errors.New(o.stderr)
				}
				return nil
			}
			s.AwaitOrders(2)
			await.Success(t, "the dry run", wouldAgree)
			if flag != "" {
				inTerminal(t, line+flag).awaitOutput(begun)
				return
			}
			for _, answer := range [][2]string{{"\n", "nothing was changed"}, {"yes\n", begun}} {
				p := inTerminal(t, line)
				p.awaitOutput("The server says", "would be lost", question)
				p.press(answer[0])
				p.awaitOutput(answer[1])
			}
		})
	}
}
