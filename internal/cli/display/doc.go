// Package display formats results for a terminal or as JSON. It knows no flags.
package display
