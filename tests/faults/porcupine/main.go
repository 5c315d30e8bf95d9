// Command porcupine checks the history of one register for linearizability.
//
// It reads a JSON array of operations from standard input, and prints Ok, Illegal, or Unknown after a minute.
// Unless the result is Ok, it draws the history into the HTML file that its argument names.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

// operation has found the value Before, and has left After. They are equal for a read.
type operation struct {
	Client   int    `json:"client"`
	Server   string `json:"server"`
	Before   int    `json:"before"`
	After    int    `json:"after"`
	CallNs   int64  `json:"call_ns"`
	ReturnNs int64  `json:"return_ns"`
}

var register = porcupine.Model{
	Init: func() any { return 0 },
	Step: func(state, input, _ any) (bool, any) {
		op := input.(operation)
		return state == op.Before, op.After
	},
	DescribeOperation: func(input, _ any) string {
		op := input.(operation)
		if op.Before == op.After {
			return fmt.Sprintf("read %d on %s", op.Before, op.Server)
		}
		return fmt.Sprintf("replace %d by %d on %s", op.Before, op.After, op.Server)
	},
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: porcupine DRAWING.html < HISTORY.json")
	}
	var operations []operation
	if err := json.NewDecoder(os.Stdin).Decode(&operations); err != nil {
		log.Fatal(err)
	}
	history := make([]porcupine.Operation, len(operations))
	for i, op := range operations {
		history[i] = porcupine.Operation{ClientId: op.Client, Input: op, Call: op.CallNs, Return: op.ReturnNs}
	}
	result, info := porcupine.CheckOperationsVerbose(register, history, time.Minute)
	if result != porcupine.Ok {
		if err := porcupine.VisualizePath(register, info, os.Args[1]); err != nil {
			log.Fatal(err)
		}
	}
	fmt.Println(result)
}
