name: Bug report
description: A job fails, hangs, is slow or trains badly, or you have run gradkv on a GPU.
body:
  - type: textarea
    id: doctor
    attributes:
      label: Output of gradkv doctor
      description: >-
        Run `gradkv doctor` on the affected machine, in your job's environment, and paste its report, whatever the
        verdict. It takes about a minute.
    validations:
      required: true
  - type: textarea
    id: problem
    attributes:
      label: What happened
      description: Say what you expected instead, how many machines the job has, and how they are connected.
  - type: textarea
    id: output
    attributes:
      label: Commands and their output
      description: Remove the token after `gradkv join`, and any `KVSTORE_SECRET`. Both give access to your job.
      render: text
