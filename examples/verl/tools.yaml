tools:
  - class_name: game.Table
    config:
      type: native
    tool_schema:
      type: function
      function:
        name: play
        description: Play a card. The table adds one of its own and tells the sum.
        parameters:
          type: object
          properties:
            card: {type: integer, description: From 1 to 9}
          required: [card]
