package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"

	"golang.org/x/term"
)

// ask prints a question, and returns the line that the user types. It returns "" at once unless the input and the errors are on a terminal.
func (p *program) ask(ctx context.Context, question string) string {
	if !isTerminal(p.stdin) || !isTerminal(p.stderr) {
		return ""
	}
	fmt.Fprint(p.stderr, question)
	answer := make(chan string, 1)
	go func() {
		line, _ := bufio.NewReader(p.stdin).ReadString('\n') // the end of the input is an empty answer
		answer <- line
	}()
	var line string
	select {
	case line = <-answer:
	case <-ctx.Done():
	}
	if !strings.HasSuffix(line, "\n") {
		fmt.Fprintln(p.stderr)
	}
	return strings.TrimSpace(line)
}

func isTerminal(stream any) bool {
	f, ok := stream.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}
